//! Validates the settings `kubernetes.routable_from` and `kubernetes.non_masquerade_cidrs`.

use ipnet::IpNet;
use overlay_primitives::text::subnet;
use serde::{Deserializer, de};

use super::Kubernetes;

/// Deserializes a list of ranges. Rejects a range that may cover more, or less, than its author
/// intended.
pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<IpNet>, D::Error> {
    let ranges = subnet::deserialize_list(deserializer)?;
    match ranges.iter().find_map(find_mistake) {
        Some(message) => Err(de::Error::custom(message)),
        None => Ok(ranges),
    }
}

fn find_mistake(range: &IpNet) -> Option<String> {
    let address = range.addr();
    if address.to_canonical() != address {
        return Some(format!(
            "{range} is an IPv4-mapped range, which matches no packet: write it as an IPv4 range"
        ));
    }
    (range.trunc() != *range).then(|| {
        format!(
            "{range} has host bits set: write {} for the whole range, or {} for one address",
            range.trunc(),
            IpNet::from(address)
        )
    })
}

/// Returns an error message if a range of clients lies inside the cluster.
pub(super) fn find_conflict(settings: &Kubernetes) -> Option<String> {
    let inside = || settings.subnets.iter().chain(&settings.service_subnets);
    settings.routable_from.iter().find_map(|range| {
        let subnet = inside().find(|it| it.contains(range))?;
        Some(format!(
            "`kubernetes.routable_from` lists {range}, which is in the cluster's own subnet \
             {subnet}: list the addresses of the clients outside the cluster"
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::Config;

    fn parse(line: &str) -> Result<Config, String> {
        let text = format!(
            "[kubernetes]\nsubnets = ['10.244.0.0/16']\nservice_subnets = ['fd96::/112']\n{line}"
        );
        Config::parse(Path::new("agent.toml"), &text).map_err(|error| error.to_string())
    }

    #[test]
    fn routed_ranges_may_contain_the_subnets_of_the_cluster() {
        let ranges = "['10.0.0.0/8', '192.0.2.7/32', '::/0']";
        let lines = format!("routable_from = {ranges}\nnon_masquerade_cidrs = {ranges}");
        let settings = parse(&lines).unwrap().kubernetes;
        assert_eq!(settings.routable_from.len(), 3);
        assert_eq!(settings.routable_from, settings.non_masquerade_cidrs);
    }

    #[test]
    fn mistakes_in_routed_ranges_are_explained() {
        for (line, expected) in [
            ("routable_from = ['192.0.2.7']", "ADDRESS/PREFIX"),
            ("routable_from = ['192.0.2.7/24']", "or 192.0.2.7/32"),
            ("non_masquerade_cidrs = ['fd00::1/64']", "write fd00::/64"),
            ("routable_from = ['::ffff:10.0.0.0/104']", "IPv4-mapped"),
            ("routable_from = ['10.244.0.0/16']", "own subnet 10.244."),
            ("routable_from = ['fd96::/120']", "own subnet fd96::/112"),
        ] {
            let (error, setting) = (parse(line).unwrap_err(), line.split(' ').next().unwrap());
            assert!(
                error.contains(expected) && error.contains(setting),
                "{error}"
            );
        }
    }
}
