//! Decides when a local endpoint's failures at the BPF programs' source checks are a problem, and names
//! the endpoint, the check and the setting that would allow the traffic.

use std::{net::IpAddr, time::Duration};

use ipnet::IpNet;
use overlay_api::status::Problem;
use overlay_dataplane::{desired::LocalEndpoint, dropped::network_addresses};
use overlay_ebpf::abi::{DropReason, MacAddr, RejectedFrames, RejectedSender};
use overlay_primitives::{
    diagnostic::{FailureStreak, ProblemCode, Subject},
    time::Instant,
};

/// `now` is the time of `CLOCK_MONOTONIC`.
pub fn is_lasting(frames: &RejectedFrames, now: Duration) -> bool {
    let at = |nanoseconds| Instant::from_start(Duration::from_nanos(nanoseconds));
    let streak = FailureStreak {
        first: at(frames.first),
        last: at(frames.last),
        count: frames.count,
    };
    streak.is_problem(&ProblemCode::SENDER_BLOCKED, Instant::from_start(now))
}

/// `endpoint` is the sender, and `network` the name of its network, which has `subnets`. A container must
/// not be able to fail the status, so its own losses and the host's replies to it are only reminders.
pub fn problem(
    sender: &RejectedSender,
    frames: &RejectedFrames,
    endpoint: &LocalEndpoint,
    network: &str,
    subnets: &[IpNet],
) -> Option<Problem> {
    let mut reasons = RejectedSender::REASONS.iter().copied();
    let reason = reasons.find(|it| *it as u16 == sender.reason)?;
    let mut is_for_member = false;
    let (cause, remedy) = match reason {
        DropReason::VlanTag => (
            "its frames have a VLAN tag".to_owned(),
            "no setting allows VLAN tags; create one overlay network for each VLAN".to_owned(),
        ),
        DropReason::SpoofedMac => (
            format!(
                "{} is not its MAC address in network {network}",
                MacAddr(*frames.head[6..].first_chunk()?)
            ),
            "an endpoint has one MAC address; attach it with `--mac`, or route the machines behind it \
             and attach it with `--owns SUBNET`"
                .to_owned(),
        ),
        _ => {
            // A neighbour advertisement has a valid source even if its target is spoofed.
            let is_foreign = |source: IpAddr| endpoint.addresses.iter().all(|own| own.0 != source);
            let (source, destination) = network_addresses(&frames.head).filter(|it| is_foreign(it.0))?;
            is_for_member = subnets.iter().any(|it| it.contains(&destination));
            (
                format!("it sends from {source} to {destination}, and {source} is not its address in network {network}"),
                address_remedy(endpoint, network, source, destination, is_for_member),
            )
        }
    };
    let (name, rule) = (&endpoint.name, reason.name());
    let code = match endpoint.is_gateway() && !is_for_member {
        true => ProblemCode::SENDER_BLOCKED,
        false => ProblemCode::SENDER_ISOLATED,
    };
    let (who, subject) = match endpoint.is_gateway() {
        true => ("this host".to_owned(), None),
        false => (
            format!("endpoint {name}"),
            Some(Subject::endpoint(network, name)),
        ),
    };
    let message =
        format!("{who} keeps losing packets to the overlay's rule `{rule}`, because {cause}");
    let problem = Problem::of(code, message).with_remedy(remedy);
    Some(
        problem
            .with_subjects(subject)
            .with_subjects([Subject::network(network)]),
    )
}

fn address_remedy(
    endpoint: &LocalEndpoint,
    network: &str,
    source: IpAddr,
    destination: IpAddr,
    is_for_member: bool,
) -> String {
    if !endpoint.is_gateway() {
        format!("if the endpoint is a router for {source}, attach it with `--owns SUBNET`")
    } else if is_for_member {
        format!(
            "use this host's address in the network, or attach the host with `--owns` for a subnet \
             that contains {source}; a transparent proxy for this host's endpoints needs `overlay network \
             update {network} --opt egress`"
        )
    } else {
        format!(
            "the host routes {destination} into that network, because another member owns its subnet; \
             use this host's address in the network, or exclude {destination} from that member's `--owns`"
        )
    }
}

#[cfg(test)]
mod tests {
    use bytemuck::Zeroable as _;
    use overlay_dataplane::{desired::NetnsRef, testing};
    use overlay_ebpf::abi::LocalPort;

    use super::*;

    /// Returns the record of one frame from 10.1.1.3 to 10.1.2.9 at each of the `seconds`.
    fn frames(seconds: &[u64]) -> RejectedFrames {
        let ethernet = [2, 0, 0, 0, 0, 9, 2, 0, 0, 0, 0, 7, 8, 0];
        let ip = [
            0x45, 0, 0, 99, 0, 0, 0, 0, 64, 253, 0, 0, 10, 1, 1, 3, 10, 1, 2, 9,
        ];
        let mut frames = RejectedFrames::zeroed();
        frames.head[..14].copy_from_slice(&ethernet);
        frames.head[14..34].copy_from_slice(&ip);
        for second in seconds {
            frames.add(second * 1_000_000_000);
        }
        frames
    }

    #[test]
    fn only_repeated_and_recent_rejections_are_lasting() {
        for (seconds, now, expected) in [
            (&[1, 6, 11][..], 70, true),
            (&[1, 6, 11], 71, false),
            (&[1, 2, 3, 4], 20, false),
            (&[1, 20], 20, false),
            (&[1, 2, 100], 100, false),
        ] {
            let is_lasting = is_lasting(&frames(seconds), Duration::from_secs(now));
            assert_eq!(is_lasting, expected, "{seconds:?} at {now}");
        }
    }

    #[test]
    fn series_ends_together_with_its_problem() {
        let retention = ProblemCode::SENDER_BLOCKED.kind().retention;
        assert_eq!(Duration::from_nanos(RejectedFrames::MAX_PAUSE), retention);
    }

    #[test]
    fn each_check_is_explained_and_fails_the_status_only_for_the_host() {
        let expected = [
            ("VLAN tag", "one overlay network"),
            ("02:00:00:00:00:07 is not", "--mac"),
            ("from 10.1.1.3 to 10.1.2.9", "--owns"),
        ];
        assert_eq!(RejectedSender::REASONS.len(), expected.len());
        for (&reason, (cause, setting)) in RejectedSender::REASONS.iter().zip(expected) {
            let sender = RejectedSender::new(&LocalPort::zeroed(), reason);
            let mut endpoint = testing::local(4096, 1);
            for is_host in [false, true] {
                if is_host {
                    endpoint.netns = NetnsRef::Host;
                }
                let problem = problem(&sender, &frames(&[]), &endpoint, "blue", &[]).unwrap();
                assert_eq!(problem.is_reminder(), !is_host);
                assert!(problem.message.contains(reason.name()), "{problem:?}");
                assert!(problem.message.contains(cause), "{problem:?}");
                assert!(problem.remedy.contains(setting), "{problem:?}");
            }
        }
    }

    #[test]
    fn reply_of_the_host_to_a_member_is_only_a_reminder() {
        let sender = RejectedSender::new(&LocalPort::zeroed(), DropReason::SpoofedAddress);
        let mut host = testing::local(4096, 1);
        (host.netns, host.addresses) = (NetnsRef::Host, vec![([10, 1, 7, 1].into(), 24)]);
        // The member is in a subnet that the network has gained later.
        let subnets = ["10.1.7.0/24", "10.1.2.0/24"].map(|it| it.parse().unwrap());
        let problem = problem(&sender, &frames(&[]), &host, "blue", &subnets).unwrap();
        assert!(problem.is_reminder() && problem.remedy.contains("blue --opt egress"));
    }
}
