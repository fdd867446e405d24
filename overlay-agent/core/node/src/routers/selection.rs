//! Selects the router of a group, for LANs and routes alike.
//!
//! Each router translates the connections that it forwards, so a change of the router breaks them.
//! A node therefore stays with a router for as long as that router works.

use std::time::Duration;

use overlay_cluster::id::NodeId;
use overlay_primitives::time::Instant;

use super::group::RouterState;

/// Time after a first selection in which a preferred router still takes over. After a boot, and for a
/// new route, the records of the routers' gateways arrive in any order.
const SETTLE_TIME: Duration = Duration::from_secs(5);

/// The result of a selection, and the input of the next one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Choice {
    pub router: NodeId,
    /// The routers that precede `router` in the order.
    preferred: Vec<NodeId>,
    /// The end of [`SETTLE_TIME`].
    settles_at: Option<Instant>,
}

impl Choice {
    /// Returns the settled choice of the router at position `at`.
    pub fn at(routers: &[(NodeId, RouterState)], at: usize) -> Self {
        Self {
            router: routers[at].0,
            preferred: routers[..at].iter().map(|it| it.0).collect(),
            settles_at: None,
        }
    }

    /// Returns the router's position, unless the routers before it were reordered or have become more.
    fn position_in(&self, routers: &[(NodeId, RouterState)]) -> Option<usize> {
        let at = routers.iter().position(|it| it.0 == self.router)?;
        let mut earlier = self.preferred.iter();
        let mut preferred = routers[..at].iter();
        (preferred.all(|(node, _)| earlier.any(|it| it == node))).then_some(at)
    }
}

/// Returns the router that gets this node's packets. `routers` are in the order of preference.
///
/// If no router works, the node still selects a router. A dead router drops the packets, and a router
/// whose failure was only apparent keeps forwarding.
pub(super) fn select(
    routers: &[(NodeId, RouterState)],
    previous: Option<&Choice>,
    now: Instant,
) -> Option<Choice> {
    let current = previous.and_then(|it| it.position_in(routers));
    let working = current.filter(|at| routers[*at].1.is_usable());
    let settles_at = match current {
        None => Some(now + SETTLE_TIME),
        Some(_) => working.and(previous).and_then(|it| it.settles_at),
    };
    let settles_at = settles_at.filter(|at| *at > now);
    let at = (working.filter(|_| settles_at.is_none()))
        .or_else(|| routers.iter().position(|it| it.1.is_usable()))
        .or_else(|| current.filter(|at| routers[*at].1.is_addressable()))
        .or_else(|| routers.iter().position(|it| it.1.is_addressable()))?;
    Some(Choice {
        settles_at,
        ..Choice::at(routers, at)
    })
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::id;

    use super::*;

    /// Selects once per step, `interval` apart, and returns the selected routers. A step lists the
    /// routers in their order. `+` marks a reply, `-` silence, and `?` a missing gateway.
    fn follow(interval: Duration, steps: &[&str]) -> String {
        let (mut choice, mut now, mut selected) = (None, Instant::default(), String::new());
        for step in steps {
            let routers = Vec::from_iter(step.split(' ').map(|it| {
                let state = match &it[1..] {
                    "+" => RouterState::Responding,
                    "-" => RouterState::Unresponsive,
                    _ => RouterState::NoGateway,
                };
                (id(it[..1].parse().unwrap()), state)
            }));
            let next = select(&routers, choice.as_ref(), now);
            let at = (next.as_ref()).and_then(|it| routers.iter().position(|r| r.0 == it.router));
            selected.push_str(at.map_or("_", |at| &step[3 * at..=3 * at]));
            (choice, now) = (next.or(choice), now + interval);
        }
        selected
    }

    #[test]
    fn router_that_returns_takes_over_only_when_its_standby_fails() {
        let steps = ["1+ 2+", "1- 2+", "1+ 2+", "1+ 2-", "1? 2+", "1+ 2+"];
        assert_eq!(follow(SETTLE_TIME, &steps), "122122");
        assert_eq!(follow(Duration::from_millis(1), &steps), "122122");
    }

    #[test]
    fn outage_of_all_routers_keeps_the_choice() {
        let steps = ["1- 2+", "1- 2-", "1+ 2+", "1? 2?", "1+ 2+", "1- 2?"];
        assert_eq!(follow(SETTLE_TIME, &steps), "222_21");
    }

    #[test]
    fn preferred_router_whose_record_is_late_takes_over_only_at_the_start() {
        let steps = ["1? 2?", "1? 2+", "1+ 2+"];
        assert_eq!(follow(SETTLE_TIME / 2, &steps), "_21");
        assert_eq!(follow(SETTLE_TIME, &steps), "_22");
    }

    #[test]
    fn only_a_change_before_the_router_in_use_selects_again() {
        for (order, expected) in [
            ("1+ 2+ 3+ 4+", "33"),
            ("2+ 3+", "33"),
            ("2+ 1+ 3+", "32"),
            ("1+ 2+ 4+ 3+", "31"),
            ("1+ 2+", "31"),
        ] {
            let selected = follow(SETTLE_TIME, &["1- 2- 3+", order]);
            assert_eq!(selected, expected, "{order}");
        }
    }
}
