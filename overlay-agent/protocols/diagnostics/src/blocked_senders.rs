//! Decides which drops by the overlay's own rules are a problem, and names the sender, the rule and the
//! setting that would allow the traffic.

use std::{collections::BTreeMap, net::IpAddr};

use overlay_api::status::Problem;
use overlay_dataplane::{
    desired::LocalEndpoint,
    dropped::{Flow, captured_bytes},
    firewall::rule_drop::{LostConnection, RuleDrop},
};
use overlay_ebpf::abi::{Direction, DropReason, DroppedPacket, MacAddr};
use overlay_primitives::{
    diagnostic::{FailureStreak, ProblemCode, Subject},
    time::Instant,
};

/// The connections that one sender keeps losing to one firewall rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastingLoss {
    rule: RuleDrop,
    pub source: IpAddr,
    /// The destination of the latest connection.
    destination: IpAddr,
    connections: u64,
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

/// Groups `lost` by rule and source, and omits the groups that were only brief. The largest come first.
pub fn lasting_losses(mut lost: Vec<LostConnection>) -> Vec<LastingLoss> {
    let code = &ProblemCode::SENDER_BLOCKED;
    // Each record has the same lifetime, so the remaining times are in the order of the drops.
    lost.sort_by_key(|it| it.expires_in);
    let mut groups = BTreeMap::<_, (FailureStreak, IpAddr)>::new();
    for it in lost {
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
            connections: streak.count,
        });
    let mut losses = Vec::from_iter(losses);
    losses.sort_by_key(|it| std::cmp::Reverse(it.connections));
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
            // A remote endpoint can address only this host, so the host has translated the destination.
            (Sender::Remote { network }, RuleDrop::NoEgress) => (
                ProblemCode::SENDER_BLOCKED,
                format!("{source} in network {network}"),
                format!(
                    "this host translates these connections, but forwards nothing from network \
                     {network}; attach {destination} to that network, or run `overlay network update \
                     {network} --opt egress` on a manager"
                ),
                vec![Subject::network(network)],
            ),
            (Sender::Bridge(device), RuleDrop::NotFromNetwork) => (
                ProblemCode::SENDER_BLOCKED,
                format!("{source} on the bridge {device}"),
                "only the members of an overlay network can reach its addresses; attach the sender \
                 with `docker network connect` or `overlay endpoint attach`"
                    .to_owned(),
                Vec::new(),
            ),
            _ => return None,
        };
        let message = format!(
            "{who} keeps losing connections to the overlay's firewall rule `{}`, most recently to \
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
        RuleDrop::NoEgress | RuleDrop::IngressOnly => format!(
            "if the endpoint needs egress, run `overlay network update {network} --opt egress` on a manager"
        ),
        RuleDrop::NotFromNetwork | RuleDrop::OtherNetwork => {
            "networks are isolated from each other; attach the endpoint to the destination's network too".into()
        }
        RuleDrop::UnknownClusterIp => "no Service has this ClusterIP and port; check `kubectl get services --all-namespaces`".into(),
        _ => "no setting allows this traffic; `overlay status` explains the rule in its list of drops".into(),
    }
}

/// A unicast packet that the BPF programs have dropped because its source is not the endpoint's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForeignSource {
    pub vni: u32,
    pub mac: MacAddr,
    source: IpAddr,
    destination: IpAddr,
}

impl ForeignSource {
    pub fn from_packet(packet: &DroppedPacket) -> Option<Self> {
        if (packet.reason, packet.direction)
            != (DropReason::SpoofedAddress, Direction::FromEndpoint)
        {
            return None;
        }
        let frame = captured_bytes(packet);
        let flow = Flow::from_frame(frame, false)?;
        let (source, destination) = (flow.source.parse().ok()?, flow.destination.parse().ok()?);
        // Discovery protocols use every interface, and need no response.
        let is_unicast = frame.first()? & 1 == 0;
        is_unicast.then_some(Self {
            vni: packet.vni,
            mac: MacAddr(*frame.get(6..)?.first_chunk()?),
            source,
            destination,
        })
    }

    /// `endpoint` is the sender, and `network` the name of its network.
    pub fn problem(&self, endpoint: &LocalEndpoint, network: &str) -> Problem {
        let (source, destination, name) = (self.source, self.destination, &endpoint.name);
        let loss = format!(
            "keeps losing packets from {source} to {destination} to the overlay's rule `{}`, because \
             {source} is not its address in network {network}",
            DropReason::SpoofedAddress.name()
        );
        let problem = match endpoint.is_gateway() {
            true => Problem::of(ProblemCode::SENDER_BLOCKED, format!("this host {loss}")).with_remedy(format!(
                "the host routes {destination} into that network; narrow the `--owns` subnet that \
                 contains it, or use this host's address in the network"
            )),
            false => Problem::of(ProblemCode::SENDER_ISOLATED, format!("endpoint {name} {loss}"))
                .with_remedy("if the endpoint is a router for that address, attach it with `--owns SUBNET`")
                .with_subjects([Subject::endpoint(network, name)]),
        };
        problem.with_subjects([Subject::network(network)])
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use overlay_dataplane::{desired::NetnsRef, testing};
    use overlay_ebpf::abi::SNAP_LEN;

    use super::*;

    fn losses(drops: &[(RuleDrop, u8, u64)]) -> Vec<LastingLoss> {
        let lost = drops.iter().map(|&(rule, source, second)| LostConnection {
            rule,
            source: [10, 0, 0, source].into(),
            destination: [10, 0, 1, second as u8].into(),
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
                RuleDrop::NoEgress,
                Some((false, "10.0.0.1", "translates")),
            ),
            (
                bridge,
                RuleDrop::NotFromNetwork,
                Some((false, "docker0", "network connect")),
            ),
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

    #[test]
    fn foreign_source_fails_the_status_only_for_unicast_from_the_host() {
        let frame = [
            &[2, 0, 0, 0, 0, 9, 2, 0, 0, 0, 0, 1, 8, 0][..],
            &[
                0x45, 0, 0, 20, 0, 0, 0, 0, 64, 253, 0, 0, 10, 1, 1, 3, 10, 1, 2, 9,
            ],
        ]
        .concat();
        let mut packet = DroppedPacket {
            time: 0,
            reason: DropReason::SpoofedAddress,
            direction: Direction::FromEndpoint,
            ifindex: 1,
            length: 34,
            vni: 4096,
            peer: 0,
            shown: 34,
            bare: 0,
            bytes: [0; SNAP_LEN],
        };
        packet.bytes[..frame.len()].copy_from_slice(&frame);
        let loss = ForeignSource::from_packet(&packet).unwrap();
        assert_eq!(loss.mac, MacAddr([2, 0, 0, 0, 0, 1]));
        let mut endpoint = testing::local(4096, 1);
        assert!(loss.problem(&endpoint, "blue").is_reminder());
        endpoint.netns = NetnsRef::Host;
        let problem = loss.problem(&endpoint, "blue");
        assert!(!problem.is_reminder() && problem.message.contains("from 10.1.1.3 to 10.1.2.9"));
        packet.bytes[0] = 1;
        assert_eq!(ForeignSource::from_packet(&packet), None);
    }
}
