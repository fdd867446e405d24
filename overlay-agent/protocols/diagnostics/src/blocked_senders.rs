//! Decides which drops by the overlay's firewall rules and routes are a problem, and names the sender, the
//! rule and the setting that would allow the traffic.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_api::status::Problem;
use overlay_dataplane::firewall::rule_drop::{LostPacket, RuleDrop};
use overlay_primitives::{
    diagnostic::{FailureStreak, ProblemCode, Subject},
    time::Instant,
};

/// The packets that one sender keeps losing to one rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastingLoss {
    rule: RuleDrop,
    pub source: IpAddr,
    /// The destination of the latest sample.
    destination: IpAddr,
    samples: u64,
}

/// The owner of a source address.
#[derive(Debug, Clone, Copy)]
pub enum Sender<'a> {
    /// An endpoint on this host.
    Endpoint { network: &'a str, name: &'a str },
    /// An endpoint on another host.
    Remote { network: &'a str },
    /// A container or a virtual machine on this bridge of the host.
    Bridge(&'a str),
}

/// Groups `lost` by rule and source, and omits the groups that were only brief. The steadiest come first.
pub fn lasting_losses(mut lost: Vec<LostPacket>) -> Vec<LastingLoss> {
    let code = &ProblemCode::SENDER_BLOCKED;
    // Each sample has the same lifetime, so the remaining times are in the order of the drops.
    lost.sort_by_key(|it| Reverse(it.expires_in));
    // A TCP connection is one failure, however long it retransmits.
    let mut connections = BTreeSet::new();
    lost.retain(|it| {
        it.tcp_port.is_none() || connections.insert((it.source, it.destination, it.tcp_port))
    });
    let mut groups = BTreeMap::<_, (FailureStreak, IpAddr)>::new();
    for it in lost.into_iter().rev() {
        let earlier = groups.get(&(it.rule, it.source)).map(|it| it.0);
        let streak = FailureStreak::extend(earlier, code, Instant::from_start(it.expires_in));
        groups.insert((it.rule, it.source), (streak, it.destination));
    }
    groups.retain(|_, (streak, _)| streak.is_problem(code, streak.last));
    let losses = groups
        .into_iter()
        .map(|((rule, source), (streak, destination))| LastingLoss {
            rule,
            source,
            destination,
            samples: streak.count,
        });
    let mut losses = Vec::from_iter(losses);
    losses.sort_by_key(|it| Reverse(it.samples));
    losses
}

impl LastingLoss {
    /// Returns `None` if the loss is noise from outside.
    pub fn problem(&self, sender: Sender<'_>) -> Option<Problem> {
        let (source, destination) = (self.source, self.destination);
        let (code, who, remedy, subjects) = match (sender, self.rule) {
            (Sender::Endpoint { network, name }, rule) => (
                ProblemCode::SENDER_ISOLATED,
                format!("endpoint {name} of network {network}"),
                endpoint_remedy(rule, network),
                vec![Subject::network(network), Subject::endpoint(network, name)],
            ),
            (Sender::Remote { network }, RuleDrop::Translated) => (
                ProblemCode::SENDER_BLOCKED,
                format!("{source} in network {network}"),
                format!(
                    "this host translates these connections, but forwards nothing from network \
                     {network}; run `overlay endpoint attach {network} --host` on this host, or attach \
                     {destination} to that network"
                ),
                vec![Subject::network(network)],
            ),
            (Sender::Bridge(device), RuleDrop::NotFromNetwork | RuleDrop::Unreachable) => (
                ProblemCode::SENDER_BLOCKED,
                format!("{source} on the bridge {device}"),
                "only the members of an overlay network can reach its addresses; run `overlay endpoint \
                 attach NETWORK --host --forward-bridges` on this host, or attach the sender with \
                 `docker network connect`"
                    .to_owned(),
                Vec::new(),
            ),
            _ => return None,
        };
        let message = format!(
            "{who} keeps losing connections to the overlay's rule `{}`, most recently to \
             {destination}",
            self.rule.name()
        );
        Some(
            Problem::of(code, message)
                .with_remedy(remedy)
                .with_subjects(subjects),
        )
    }
}

fn endpoint_remedy(rule: RuleDrop, network: &str) -> String {
    match rule {
        RuleDrop::NoEgress | RuleDrop::Translated | RuleDrop::IngressOnly => format!(
            "if the endpoint needs egress, run `overlay network update {network} --opt egress` on a manager"
        ),
        RuleDrop::NotFromNetwork | RuleDrop::OtherNetwork | RuleDrop::Unreachable => {
            "networks are isolated from each other; attach the endpoint to the destination's network too".into()
        }
        RuleDrop::UnknownClusterIp => "no Service has this ClusterIP and port; check `kubectl get services --all-namespaces`".into(),
        RuleDrop::ReversePath => "route the endpoint's `--owns` subnet through the gateway on this host".into(),
        RuleDrop::RouteUnavailable => "check the routers of the endpoint's route with `overlay route ls`".into(),
        _ => "no setting allows this traffic; `overlay status` explains the rule in its list of drops".into(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn losses(drops: &[(RuleDrop, u8, u64)]) -> Vec<LastingLoss> {
        let lost = drops.iter().map(|&(rule, source, second)| LostPacket {
            rule,
            source: [10, 0, 0, source].into(),
            destination: [10, 0, 1, second as u8].into(),
            tcp_port: None,
            expires_in: Duration::from_secs(second),
        });
        lasting_losses(lost.collect())
    }

    #[test]
    fn only_one_sender_that_keeps_meeting_one_rule_is_a_lasting_loss() {
        let (rule, other) = (RuleDrop::NoEgress, RuleDrop::OtherNetwork);
        assert_eq!(losses(&[(rule, 1, 50), (rule, 1, 51), (rule, 1, 52)]), []);
        assert_eq!(losses(&[(rule, 1, 10), (rule, 2, 30), (rule, 1, 50)]), []);
        assert_eq!(losses(&[(rule, 1, 10), (other, 1, 30), (rule, 1, 50)]), []);
        let [loss] = losses(&[(rule, 1, 50), (rule, 1, 10), (rule, 1, 30)])[..] else {
            panic!("one loss");
        };
        assert_eq!(loss.destination, IpAddr::from([10, 0, 1, 50]));
    }

    #[test]
    fn retransmissions_of_one_tcp_connection_are_one_failure() {
        let count = |ports: [Option<u16>; 3]| {
            let lost = ports
                .into_iter()
                .zip([10, 30, 50])
                .map(|(tcp_port, second)| LostPacket {
                    rule: RuleDrop::NoEgress,
                    source: [10, 0, 0, 1].into(),
                    destination: [10, 0, 1, 1].into(),
                    tcp_port,
                    expires_in: Duration::from_secs(second),
                });
            lasting_losses(lost.collect()).len()
        };
        assert_eq!(count([Some(1); 3]), 0);
        assert_eq!(count([1, 2, 3].map(Some)), 1);
        assert_eq!(count([None; 3]), 1);
    }

    #[test]
    fn intended_isolation_and_outside_noise_do_not_fail_the_status() {
        let (endpoint, remote) = (
            Sender::Endpoint {
                network: "blue",
                name: "web",
            },
            Sender::Remote { network: "blue" },
        );
        let bridge = Sender::Bridge("docker0");
        for (sender, rule, expected) in [
            (
                endpoint,
                RuleDrop::NoEgress,
                Some((true, "web", "blue --opt egress")),
            ),
            (
                endpoint,
                RuleDrop::OtherNetwork,
                Some((true, "web", "isolated")),
            ),
            (
                remote,
                RuleDrop::Translated,
                Some((false, "10.0.0.1", "translates")),
            ),
            (
                bridge,
                RuleDrop::NotFromNetwork,
                Some((false, "docker0", "network connect")),
            ),
            (
                bridge,
                RuleDrop::Unreachable,
                Some((false, "docker0", "network connect")),
            ),
            // Any remote container can route its packets through this host.
            (remote, RuleDrop::NoEgress, None),
            (remote, RuleDrop::ForeignSource, None),
            (bridge, RuleDrop::ForwardingOff, None),
        ] {
            let problem = losses(&[(rule, 1, 10), (rule, 1, 20), (rule, 1, 30)])[0].problem(sender);
            assert_eq!(problem.is_some(), expected.is_some(), "{sender:?}");
            if let Some((problem, (is_reminder, who, setting))) = problem.zip(expected) {
                assert_eq!(problem.is_reminder(), is_reminder, "{problem:?}");
                assert!(problem.message.contains(who) && problem.message.contains(rule.name()));
                assert!(problem.remedy.contains(setting), "{problem:?}");
            }
        }
    }
}
