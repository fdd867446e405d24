//! Chooses the addresses with which a swarm node takes part in the cluster, without I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use overlay_primitives::address::subnet::special_use;

use super::plan::{Cluster, Swarm};
use crate::client::state_file::StoredAddresses;

/// The addresses that this host's member could advertise.
#[derive(Debug, Clone)]
pub struct Candidates {
    /// The address on which the administrator makes the agent listen.
    pub listen: Option<IpAddr>,
    /// The swarm node's `--advertise-addr`. It can be a loopback address, or that of a NAT router.
    pub advertised: Option<IpAddr>,
    pub stored: Result<StoredAddresses, String>,
    /// The source address of the default route.
    pub default: Option<IpAddr>,
    /// This host's addresses, with the names of their devices.
    pub assigned: BTreeMap<IpAddr, String>,
}

/// Why the member's traffic may avoid the network that `--data-path-addr` selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataPathFault {
    /// The agent cannot read the option, for this reason.
    Unknown(String),
    /// No device has the address.
    Unassigned(IpAddr),
    /// The member advertises another address.
    Unused(IpAddr),
}

impl Candidates {
    /// Returns the address that the administrator has selected, if the member can use one.
    fn configured(&self, accepts_data_path: impl Fn(&IpAddr) -> bool) -> Option<IpAddr> {
        let stored = self.stored.clone().unwrap_or_default();
        let data_path = stored.data_path.filter(accepts_data_path);
        let all = [self.listen, data_path, self.advertised, stored.local];
        let mut all = all.into_iter().flatten();
        all.find(|it| is_usable(*it) && self.assigned.contains_key(it))
    }

    /// `sources` has the source address of the route to each manager. The data path is of no use if
    /// the cluster runs on another network.
    ///
    /// Returns `None` if the join's default is right. Such a join needs one request less.
    pub fn for_join(&self, sources: &[IpAddr]) -> Option<IpAddr> {
        let address = self.configured(|it| sources.contains(it))?;
        sources.iter().any(|it| *it != address).then_some(address)
    }

    /// Returns the address of a member that has no manager to route to. Docker's own bridges come
    /// last, because they serve only a swarm of one host.
    pub fn for_first_manager(&self) -> Option<IpAddr> {
        let any = self.usable().min_by_key(|(_, it)| is_docker_bridge(it));
        (self.configured(|_| true).or(self.default)).or(any.map(|(address, _)| address))
    }

    /// `used` lists the addresses of the member's tunnels.
    pub fn data_path_fault(&self, used: &[IpAddr]) -> Option<DataPathFault> {
        if self.listen.is_some_and(|it| used.contains(&it)) {
            return None;
        }
        let address = match &self.stored {
            Ok(stored) => stored.data_path?,
            Err(reason) => {
                let devices = self.usable().map(|(_, device)| device);
                let devices = BTreeSet::from_iter(devices.filter(|it| !is_docker_bridge(it)));
                return (devices.len() > 1).then(|| DataPathFault::Unknown(reason.clone()));
            }
        };
        if used.contains(&address) || !is_usable(address) {
            return None;
        }
        if self.assigned.contains_key(&address) {
            return Some(DataPathFault::Unused(address));
        }
        // The nodes find a translated advertised address by themselves.
        (self.advertised != Some(address)).then_some(DataPathFault::Unassigned(address))
    }

    fn usable(&self) -> impl Iterator<Item = (IpAddr, &str)> {
        let all = self.assigned.iter().map(|(ip, it)| (*ip, it.as_str()));
        all.filter(|(address, _)| is_usable(*address))
    }
}

fn is_usable(address: IpAddr) -> bool {
    special_use(&address.into()).is_none()
}

fn is_docker_bridge(device: &str) -> bool {
    let is_network_id = |it: &str| it.len() == 12 && it.bytes().all(|it| it.is_ascii_hexdigit());
    device.starts_with("docker") || device.strip_prefix("br-").is_some_and(is_network_id)
}

/// Adds the addresses at which the swarm reaches its managers to `listed`, which has the managers'
/// own addresses.
///
/// A joining host tries the result in order. The two kinds alternate, so that a host in the managers'
/// site uses a private address, and a host in another site waits for only one timeout.
pub fn join_addresses(listed: &[SocketAddr], cluster: &Cluster, swarm: &Swarm) -> Vec<SocketAddr> {
    let mut public = cluster.managers().filter_map(|(id, member)| {
        let node = swarm.nodes.get(cluster.node_of(id)?)?;
        let address = node.manager_address.filter(|it| is_usable(*it))?;
        let address = SocketAddr::new(address, member.port);
        (!listed.contains(&address)).then_some(address)
    });
    let mut all = Vec::new();
    for address in listed {
        all.push(*address);
        all.extend(public.next());
    }
    all.extend(public);
    all
}

#[cfg(test)]
mod tests {
    use super::{DataPathFault::*, *};

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// Returns a host with two NICs. An empty `data_path` stands for none.
    fn host(advertised: &str, data_path: &str) -> Candidates {
        let assigned = [
            ("127.0.0.1", "lo"),
            ("172.17.0.1", "docker0"),
            ("192.168.0.1", "eth0"),
            ("192.168.1.1", "eth1"),
        ];
        Candidates {
            listen: None,
            advertised: Some(ip(advertised)),
            stored: Ok(StoredAddresses {
                data_path: data_path.parse().ok(),
                local: None,
            }),
            default: Some(ip("192.168.1.1")),
            assigned: assigned.map(|(it, name)| (ip(it), name.into())).into(),
        }
    }

    #[test]
    fn first_manager_takes_the_most_specific_address_that_it_has() {
        for (advertised, data_path, expected) in [
            ("192.168.0.1", "", "192.168.0.1"),
            ("192.168.1.1", "192.168.0.1", "192.168.0.1"),
            ("192.168.0.1", "203.0.113.1", "192.168.0.1"),
            ("203.0.113.1", "", "192.168.1.1"),
            ("127.0.0.1", "127.0.0.1", "192.168.1.1"),
        ] {
            let chosen = host(advertised, data_path).for_first_manager();
            assert_eq!(chosen, Some(ip(expected)), "{advertised} {data_path}");
        }
        let mut restricted = host("192.168.1.1", "192.168.0.1");
        restricted.listen = Some(ip("192.168.1.1"));
        assert_eq!(restricted.for_first_manager(), restricted.listen);
        assert_eq!(restricted.data_path_fault(&[ip("192.168.1.1")]), None);
    }

    #[test]
    fn joining_host_takes_the_data_path_only_if_it_leads_to_a_manager() {
        let host = host("192.168.0.1", "192.168.1.1");
        let [public, private] = [ip("192.168.0.1"), ip("192.168.1.1")];
        assert_eq!(host.for_join(&[private, public]), Some(private));
        assert_eq!(host.for_join(&[public]), None);
        assert_eq!(host.for_join(&[ip("172.17.0.1")]), Some(public));
    }

    #[test]
    fn host_without_a_default_route_uses_a_docker_bridge_last() {
        let mut laptop = host("127.0.0.1", "");
        laptop.default = None;
        assert_eq!(laptop.for_first_manager(), Some(ip("192.168.0.1")));
        laptop.assigned.retain(|_, it| !it.starts_with("eth"));
        assert_eq!(laptop.for_first_manager(), Some(ip("172.17.0.1")));
    }

    #[test]
    fn data_path_is_reported_only_if_traffic_may_take_another_network() {
        let used = [ip("192.168.1.1")];
        for (data_path, expected) in [
            ("", None),
            ("192.168.1.1", None),
            ("203.0.113.1", Some(Unassigned(ip("203.0.113.1")))),
            ("10.9.0.1", None),
            ("192.168.0.1", Some(Unused(ip("192.168.0.1")))),
            ("192.168.2.1", Some(Unassigned(ip("192.168.2.1")))),
        ] {
            let fault = host("10.9.0.1", data_path).data_path_fault(&used);
            assert_eq!(fault, expected, "{data_path}");
        }
        let mut unread = host("192.168.1.1", "");
        unread.stored = Err("why".into());
        assert_eq!(unread.data_path_fault(&used), Some(Unknown("why".into())));
        unread.assigned.retain(|_, it| it != "eth0");
        assert_eq!(unread.data_path_fault(&used), None);
    }
}
