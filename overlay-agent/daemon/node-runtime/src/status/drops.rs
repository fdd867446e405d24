//! Periodically reads the BPF programs' samples of dropped packets and emits them as events.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use overlay_cluster::replicated::view::ClusterView;
use overlay_dataplane::dropped::{self, Flow, is_routine};
use overlay_ebpf::abi::{DroppedPacket, PeerIndex};
use overlay_environment::ticks::until_tick;
use overlay_kernel::bpf::{self, RingBufReader};
use overlay_node::denial::denying_direction;
use overlay_primitives::time::Timestamp;
use tokio::time::sleep;

use super::{
    events::{DropSummary, NodeEventKind},
    reporter::Reporter,
};
use crate::machine::SharedMachine;

/// Interval between reads of the ring buffer. It is short because the buffer holds only about 200
/// packets, and because clients that stream events see a drop only after the next read.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval after a read that has found no sample.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of polls after which the ring buffer is reopened, in case it has been recreated.
const POLLS_PER_REOPEN: u32 = 60;

/// Turns the samples of dropped packets in the BPF ring buffer into events.
pub(crate) async fn emit_drop_events(
    machine: Arc<SharedMachine>,
    reporter: Arc<Reporter>,
    pins: PathBuf,
) {
    loop {
        sleep(POLL_INTERVAL).await;
        // The ring buffer is created shortly after the node starts, and may be recreated later.
        let Ok(mut samples) = RingBufReader::open_samples(&pins) else {
            continue;
        };
        let mut interval = POLL_INTERVAL;
        for _ in 0..POLLS_PER_REOPEN {
            sleep(until_tick(interval)).await;
            let Some(first) = samples.try_next() else {
                interval = IDLE_POLL_INTERVAL;
                continue;
            };
            interval = POLL_INTERVAL;
            let now = (reporter.wall_time(), bpf::monotonic_now());
            let others = std::iter::from_fn(|| samples.try_next());
            let packets = std::iter::once(first).chain(others).filter_map(Result::ok);
            for (dropped, time) in aggregate(packets, &machine.view(), now) {
                reporter
                    .events
                    .push(time, NodeEventKind::Dropped(Box::new(dropped)));
            }
        }
    }
}

/// Merges packets with the same [`DropSummary`] into one event, timestamped with the first packet.
/// `now` holds the current wall-clock time and the current time on the packets' monotonic clock.
fn aggregate(
    packets: impl Iterator<Item = DroppedPacket>,
    view: &ClusterView,
    now: (Timestamp, Duration),
) -> Vec<(DropSummary, Timestamp)> {
    let mut found: BTreeMap<DropSummary, (u64, u32)> = BTreeMap::new();
    // Finding a peer by its index visits all members, and most drops concern only a few peers.
    let mut peers = BTreeMap::new();
    // Denials have their own events, which name the ends and the policies.
    let packets = packets.filter(|it| denying_direction(it.reason).is_none());
    for packet in packets.filter(|it| !is_routine(it.reason)) {
        let peer = peers.entry(packet.peer).or_insert_with(|| {
            let (_, peer) = view.member_at(PeerIndex::new(packet.peer).ok()?)?;
            Some(peer.name.to_string())
        });
        let dropped = describe(&packet, view, peer.clone());
        let (_, count) = found.entry(dropped).or_insert((packet.time, 0));
        *count += 1;
    }
    let mut found: Vec<_> = found.into_iter().collect();
    found.sort_by_key(|(_, (time, _))| *time);
    let events = found.into_iter().map(|(dropped, (time, packets))| {
        let ago = now.1.saturating_sub(Duration::from_nanos(time));
        (
            DropSummary { packets, ..dropped },
            now.0.saturating_sub(ago),
        )
    });
    events.collect()
}

fn describe(packet: &DroppedPacket, view: &ClusterView, peer: Option<String>) -> DropSummary {
    let networks = &view.networks;
    let network = networks.iter().find(|(vni, _)| vni.get() == packet.vni);
    let flow = match dropped::inner_frame(packet, view.settings.port) {
        Some(frame) => Flow::from_frame(frame, false),
        None => Flow::from_frame(dropped::captured_bytes(packet), packet.bare != 0),
    };
    DropSummary {
        reason: packet.reason,
        direction: packet.direction,
        network: network.map(|(_, network)| network.name.to_string()),
        peer,
        flow,
        packets: 0,
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing;
    use overlay_ebpf::abi::{Direction, DropReason, SNAP_LEN};

    use super::*;

    #[test]
    fn identical_drops_merge_into_one_event_with_names_and_wall_time() {
        let view = testing::view();
        let (vni, network) = view.networks.first_key_value().unwrap();
        let peer = view.peers.values().last().unwrap();
        let packet = DroppedPacket {
            time: 5_000_000_000,
            reason: DropReason::ALL[0],
            direction: Direction::FromUnderlay,
            ifindex: 1,
            length: 60,
            vni: vni.get(),
            peer: peer.index.get(),
            shown: 0,
            bare: 0,
            bytes: [0; SNAP_LEN],
        };
        let again = DroppedPacket {
            time: 6_000_000_000,
            ..packet
        };
        let other = DroppedPacket {
            vni: 0,
            peer: 0,
            time: 1_000_000_000,
            ..packet
        };
        let now = (Timestamp::from_secs(100), Duration::from_secs(10));
        let denied = DroppedPacket {
            reason: DropReason::PolicyIngress,
            ..packet
        };
        let routine = DroppedPacket {
            reason: DropReason::Autoconfiguration,
            ..packet
        };
        let events = aggregate(
            [packet, again, denied, routine, other].into_iter(),
            &view,
            now,
        );
        let [(first, first_time), (second, second_time)] = &events[..] else {
            panic!("{events:?}");
        };
        assert_eq!(
            (first.packets, &first.network, &first.peer),
            (1, &None, &None)
        );
        assert_eq!(*first_time, Timestamp::from_secs(91));
        assert_eq!(second.packets, 2);
        assert_eq!(second.network, Some(network.name.to_string()));
        assert_eq!(second.peer, Some(peer.name.to_string()));
        assert_eq!(*second_time, Timestamp::from_secs(95));
    }
}
