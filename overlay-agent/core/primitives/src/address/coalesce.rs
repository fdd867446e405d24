//! Merges consecutive published ports into ranges. Container runtimes send one mapping per port.

use super::port::PublishedPort;

/// Merges the ports that continue each other on both sides. The result is sorted by address,
/// protocol and host port. Overlapping ports stay separate, so that validation still rejects them.
pub fn coalesce(mut ports: Vec<PublishedPort>) -> Vec<PublishedPort> {
    ports.sort_unstable_by_key(|it| (it.address, it.protocol, it.host));
    ports.dedup_by(|next, range| {
        let count = range.count.get();
        let continues = (next.address, next.protocol) == (range.address, range.protocol)
            && range.host.checked_add(count) == Some(next.host)
            && range.endpoint.checked_add(count) == Some(next.endpoint);
        if continues {
            range.count = range.count.saturating_add(next.count.get());
        }
        continues
    });
    ports
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(ports: &[PublishedPort]) -> String {
        let ports: Vec<_> = ports.iter().map(ToString::to_string).collect();
        ports.join(" ")
    }

    #[test]
    fn only_ports_that_continue_a_range_are_merged() {
        let ports = "3:13 1-2:11-12 4:15 5:16/udp 192.0.2.1:5:16 65535:2 65534:1";
        let ports = ports.split(' ').map(|it| it.parse().unwrap());
        assert_eq!(
            text(&coalesce(ports.collect())),
            "1-3:11-13/tcp 4:15/tcp 65534-65535:1-2/tcp 5:16/udp 192.0.2.1:5:16/tcp"
        );
    }

    proptest! {
        #[test]
        fn merging_preserves_the_mapping_of_every_port(
            pairs in prop::collection::vec((1..20_u16, 0..2_u16), 0..30),
        ) {
            let ports = pairs.iter().map(|(host, shift)| format!("{host}:{}", host + shift));
            let mut ports: Vec<PublishedPort> = ports.map(|it| it.parse().unwrap()).collect();
            let merged = coalesce(ports.clone());
            let mut singles: Vec<_> = merged.iter().flat_map(PublishedPort::singles).collect();
            singles.sort_unstable();
            ports.sort_unstable();
            prop_assert_eq!(singles, ports);
        }
    }
}
