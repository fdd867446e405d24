//! Finds the host firewall chain that blocks egress for a whole network.
//!
//! The search traces a hypothetical connection from any address of the network to an unknown
//! address and port. It reports only a drop that certainly applies. A rule for one destination,
//! port or container is therefore never reported.

use std::{net::IpAddr, ops::RangeInclusive};

use ipnet::IpNet;
use overlay_primitives::address::family::Family;

use super::{Condition, Rule, Table, UnlistedChain, Verdict, placement};
use crate::objects::AcceptedTraffic;

/// The kernel's limit on nested jumps (`NFT_JUMP_STACK_SIZE`).
const MAX_DEPTH: usize = 16;
/// Maximum number of rules evaluated in one trace. The limit is needed because a chain can be
/// entered many times.
const MAX_RULES: usize = 100_000;

/// The egress path of one subnet on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EgressPath {
    /// The interface of the network's gateway.
    pub gateway: String,
    pub subnet: IpNet,
    /// The interface of the default route, if there is exactly one.
    pub uplink: Option<String>,
}

/// Where egress traffic is dropped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DropLocation {
    pub chain: String,
    /// `true` if the chain's default policy drops the traffic, `false` if a rule does.
    pub by_policy: bool,
}

/// Returns where the base chain `chain`, or a chain that it jumps to, drops the outgoing packets or
/// the replies of `path`.
///
/// `writable` is whether the agent can add its accept rules to the base chain.
pub fn find_drop(
    table: &Table,
    chain: &str,
    path: &EgressPath,
    writable: bool,
) -> Result<Option<DropLocation>, UnlistedChain> {
    let base = table.chain(chain)?;
    // Trace replies only at the forward hook. At earlier hooks, they are still addressed to the
    // host.
    let directions = [AcceptedTraffic::FromGateway, AcceptedTraffic::ToGateway];
    for traffic in directions
        .into_iter()
        .take(1 + usize::from(base.is_forward_hook))
    {
        let accepted_at = match writable {
            true => placement::position(table, chain, traffic)?,
            false => None,
        };
        let mut trace = Trace {
            table,
            path,
            is_reply: traffic == AcceptedTraffic::ToGateway,
            is_routed: base.is_forward_hook,
            rules_left: MAX_RULES,
        };
        let rules = &base.rules[..accepted_at.unwrap_or(base.rules.len())];
        let (chain, by_policy) = match trace.run(chain, rules, 0, false)? {
            TraceOutcome::Dropped(chain) => (chain, false),
            TraceOutcome::End if accepted_at.is_some() => continue,
            TraceOutcome::End | TraceOutcome::Returned if base.policy_drops => {
                (chain.to_owned(), true)
            }
            _ => continue,
        };
        return Ok(Some(DropLocation { chain, by_policy }));
    }
    Ok(None)
}

/// How many of the traced packets satisfy a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Matches {
    None,
    Some,
    All,
}

impl From<bool> for Matches {
    fn from(all: bool) -> Self {
        if all { Self::All } else { Self::None }
    }
}

enum TraceOutcome {
    /// At least some packets pass, or their fate is unknown.
    Passes,
    /// A rule in this chain drops the packets.
    Dropped(String),
    Returned,
    /// The packets reach the end of the rules.
    End,
}

struct Trace<'a> {
    table: &'a Table,
    path: &'a EgressPath,
    is_reply: bool,
    /// Whether the output interface is known at this hook.
    is_routed: bool,
    rules_left: usize,
}

impl Trace<'_> {
    /// Traces the packets through the rules of one chain. `selected` is whether a rule that jumped
    /// to this chain matched the network by interface or subnet.
    fn run(
        &mut self,
        chain: &str,
        rules: &[Rule],
        depth: usize,
        selected: bool,
    ) -> Result<TraceOutcome, UnlistedChain> {
        for rule in rules.iter().filter(|rule| rule.as_agent_rule().is_none()) {
            if self.rules_left == 0 || depth > MAX_DEPTH {
                return Ok(TraceOutcome::Passes);
            }
            self.rules_left -= 1;
            let matches = rule.conditions.iter().map(|it| self.matches(it)).min();
            let selected = selected || rule.conditions.iter().any(|it| self.selects_network(it));
            match (matches.unwrap_or(Matches::All), &rule.verdict) {
                (Matches::None, _) | (_, Verdict::Continue) | (Matches::Some, Verdict::Drop) => {}
                // The administrator allows some traffic specifically for this network, so egress is
                // not blocked entirely. Exceptions for all forwarded traffic, such as ufw's for
                // ICMP, do not count: the network's other traffic is still dropped.
                (Matches::Some, _) if selected => return Ok(TraceOutcome::Passes),
                (Matches::Some, Verdict::Accept) if self.is_reply => {
                    return Ok(TraceOutcome::Passes);
                }
                (Matches::Some, _) => {}
                (Matches::All, Verdict::Accept | Verdict::Unknown) => {
                    return Ok(TraceOutcome::Passes);
                }
                (Matches::All, Verdict::Drop) => {
                    return Ok(TraceOutcome::Dropped(chain.to_owned()));
                }
                (Matches::All, Verdict::Return) => return Ok(TraceOutcome::Returned),
                (Matches::All, Verdict::Jump(to) | Verdict::Goto(to)) => {
                    let table = self.table;
                    match self.run(to, table.jump_target(to)?, depth + 1, selected)? {
                        TraceOutcome::Returned | TraceOutcome::End => {}
                        outcome => return Ok(outcome),
                    }
                    if matches!(rule.verdict, Verdict::Goto(_)) {
                        return Ok(TraceOutcome::Returned);
                    }
                }
            }
        }
        Ok(TraceOutcome::End)
    }

    fn selects_network(&self, condition: &Condition) -> bool {
        matches!(
            (condition, self.is_reply),
            (Condition::InputInterface(_) | Condition::Source(_), false)
                | (
                    Condition::OutputInterface(_) | Condition::Destination(_),
                    true
                )
        )
    }

    fn matches(&self, condition: &Condition) -> Matches {
        let inside = (Some(self.path.gateway.as_str()), Some(self.path.subnet));
        let outside = (self.path.uplink.as_deref().filter(|_| self.is_routed), None);
        let (from, to, state) = match self.is_reply {
            true => (outside, inside, "established"),
            false => (inside, outside, "new"),
        };
        match condition {
            Condition::InputInterface(patterns) => interface_matches(patterns, from.0),
            Condition::OutputInterface(patterns) => interface_matches(patterns, to.0),
            Condition::Source(ranges) => subnet_matches(ranges, from.1),
            Condition::Destination(ranges) => subnet_matches(ranges, to.1),
            Condition::Family(family) => {
                (*family == Family::from_address(self.path.subnet.addr())).into()
            }
            Condition::State(states) => states.iter().any(|it| it == state).into(),
            Condition::Mark(_) | Condition::Protocol(_) | Condition::Unknown => Matches::Some,
            Condition::Not(condition) => match self.matches(condition) {
                Matches::None => Matches::All,
                Matches::Some => Matches::Some,
                Matches::All => Matches::None,
            },
        }
    }
}

fn interface_matches(patterns: &[String], interface: Option<&str>) -> Matches {
    interface.map_or(Matches::Some, |name| {
        let matches = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == pattern,
        };
        patterns.iter().any(matches).into()
    })
}

/// Returns how much of `subnet` lies within `ranges`. A `subnet` of `None` represents an unknown
/// address outside the cluster.
fn subnet_matches(ranges: &[RangeInclusive<IpAddr>], subnet: Option<IpNet>) -> Matches {
    let matches = |range: &RangeInclusive<IpAddr>| {
        let subnet = subnet.unwrap_or_else(|| IpNet::new_assert(*range.start(), 0));
        let (first, last) = (subnet.network(), subnet.broadcast());
        if range.contains(&first) && range.contains(&last) {
            Matches::All
        } else if *range.start() <= last && first <= *range.end() {
            Matches::Some
        } else {
            Matches::None
        }
    };
    ranges.iter().map(matches).max().unwrap_or(Matches::None)
}
