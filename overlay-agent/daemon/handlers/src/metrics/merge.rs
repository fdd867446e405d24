//! Limits metric cardinality by merging the per-peer series when a node has too many peers.

use std::collections::BTreeMap;

use super::readings::{PathReading, PeerReading, SaReading, Traffic};

/// Maximum number of peers that get individual series. Above it, all peers are merged into one.
pub const MAX_PEER_SERIES: usize = 2000;
/// Value of the `peer` label for the merged series. It is not a valid node name, so it cannot
/// clash.
pub const ALL_PEERS: &str = "(all)";

/// Returns `peers` unchanged if there are at most [`MAX_PEER_SERIES`]. Otherwise returns one merged
/// reading with the worst value of each gauge. `traffic` is the total over all peers.
pub fn limit_cardinality(peers: Vec<PeerReading>, traffic: Traffic) -> Vec<PeerReading> {
    if peers.len() <= MAX_PEER_SERIES {
        return peers;
    }
    let mut paths: BTreeMap<&'static str, PathReading> = BTreeMap::new();
    for path in peers.iter().flat_map(|peer| &peer.paths) {
        let worst = paths.entry(path.network).or_insert(*path);
        worst.up = and_option(worst.up, path.up);
        worst.loss = max_option(worst.loss, path.loss);
        worst.round_trip = max_option(worst.round_trip, path.round_trip);
    }
    let sas = peers.iter().filter_map(|peer| peer.sas);
    vec![PeerReading {
        name: ALL_PEERS.to_owned(),
        traffic,
        closed: peers.iter().filter_map(|peer| peer.closed).max(),
        sas: sas.reduce(|a, b| SaReading {
            epoch: a.epoch.min(b.epoch),
            age: a.age.max(b.age),
            is_overdue: a.is_overdue || b.is_overdue,
            sequence: a.sequence.max(b.sequence),
            volume: max_option(a.volume, b.volume),
        }),
        paths: paths.into_values().collect(),
    }]
}

fn max_option<T: PartialOrd>(a: Option<T>, b: Option<T>) -> Option<T> {
    match (a, b) {
        (Some(a), Some(b)) => Some(if b > a { b } else { a }),
        (a, b) => a.or(b),
    }
}

fn and_option(a: Option<bool>, b: Option<bool>) -> Option<bool> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a && b),
        (a, b) => a.or(b),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn peer_metrics_over_the_limit_merge_into_one_series_with_worst_values() {
        let peer = |number: usize| PeerReading {
            name: format!("n{number}"),
            closed: Some(number == 7),
            sas: Some(SaReading {
                epoch: 9 - u32::from(number == 8),
                age: Duration::from_secs(number as u64),
                is_overdue: number == 8,
                sequence: 0.25,
                volume: None,
            }),
            paths: vec![PathReading {
                network: "plain",
                up: Some(number != 9),
                loss: (number > 0).then_some(0.5),
                round_trip: None,
            }],
            ..PeerReading::default()
        };
        let few: Vec<_> = (0..MAX_PEER_SERIES).map(peer).collect();
        assert_eq!(limit_cardinality(few.clone(), Traffic::default()), few);
        let traffic = Traffic {
            sent_bytes: 3,
            ..Traffic::default()
        };
        let one = limit_cardinality((0..=MAX_PEER_SERIES).map(peer).collect(), traffic);
        let expected = PeerReading {
            name: ALL_PEERS.to_owned(),
            traffic,
            closed: Some(true),
            sas: Some(SaReading {
                epoch: 8,
                age: Duration::from_secs(MAX_PEER_SERIES as u64),
                is_overdue: true,
                sequence: 0.25,
                volume: None,
            }),
            paths: vec![PathReading {
                network: "plain",
                up: Some(false),
                loss: Some(0.5),
                round_trip: None,
            }],
        };
        assert_eq!(one, [expected]);
    }
}
