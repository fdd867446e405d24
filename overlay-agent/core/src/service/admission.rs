//! Which addresses a service gets, and what the managers refuse of one.
//!
//! Its addresses are leased to no node: the leader writes no service into a block, and no block over a service.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_ebpf::abi::{ServiceKey, Vni};

use super::row::{self, ClusterService, ServiceAttributes};
use crate::{
    address::family::Family,
    cluster::{gossip::record::is_dns_label, names::sanitize_for_error, rows::log::RowWrite},
    network::networks::ClusterNetwork,
    replicated::{
        row_error::{MAX_PORTS, ServiceError},
        state::ClusterState,
    },
};

/// The name that a service has if somebody calls it so.
pub fn normalize_name(text: &str) -> Result<String, ServiceError> {
    match is_dns_label(text, b"-_") {
        true => Ok(text.to_ascii_lowercase()),
        false => Err(ServiceError::Name(sanitize_for_error(text))),
    }
}

impl ServiceAttributes {
    /// What is wrong with the ports.
    pub fn check_ports(&self) -> Result<(), ServiceError> {
        let mut seen = BTreeSet::new();
        match self
            .ports
            .iter()
            .find(|it| !seen.insert((it.port, it.protocol)))
        {
            Some(duplicate) => Err(ServiceError::PortTwice(format!(
                "{}/{}",
                duplicate.port, duplicate.protocol
            ))),
            None if self.ports.len() > MAX_PORTS => {
                Err(ServiceError::TooManyPorts(self.ports.len()))
            }
            None => Ok(()),
        }
    }

    /// Its entries in the map `services`, at the most.
    fn max_map_entries(&self) -> usize {
        self.addresses.len() * (self.ports.len().max(2) + 1)
    }
}

/// An address of each family of the network: the `named` one, or a free one that no endpoint has `used`.
pub fn allocate_addresses(
    log: &ClusterState,
    network: &ClusterNetwork,
    requested: &[IpAddr],
    mut used: BTreeSet<IpAddr>,
) -> Result<Vec<IpAddr>, ServiceError> {
    check_usable(network, requested)?;
    used.extend(row::service_addresses(log.rows(), network.vni).map(|(address, _)| address));
    let of_family = network.subnets.iter().map(|(family, subnet)| {
        let requested = requested
            .iter()
            .find(|it| Family::from_address(**it) == *family);
        let free = || {
            log.blocks()
                .choose_service_address(network.vni, subnet, &used)
        };
        let address = requested.copied().or_else(free);
        address.ok_or(ServiceError::Exhausted(subnet.range()))
    });
    of_family.collect()
}

fn check_usable(network: &ClusterNetwork, addresses: &[IpAddr]) -> Result<(), ServiceError> {
    let mut families = BTreeSet::new();
    let unusable = addresses.iter().find(|address| {
        let family = Family::from_address(**address);
        let subnet = network.subnets.get(&family);
        !(subnet.is_some_and(|it| it.is_usable(**address)) && families.insert(family))
    });
    unusable.map_or(Ok(()), |&address| {
        let network = network.name.to_string();
        Err(ServiceError::NotUsable { address, network })
    })
}

/// What the leader asks of a write.
pub fn check_write(log: &ClusterState, write: &RowWrite) -> Result<(), ServiceError> {
    let written = write.rows.iter();
    let written = written.filter_map(|(key, row)| ClusterService::from_row(key, &row.as_ref()?.1));
    let mut written = written.peekable();
    if written.peek().is_none() {
        return Ok(());
    }
    let mut others: Vec<_> = row::all_services(log.rows()).collect();
    others.retain(|it| {
        !write
            .rows
            .contains_key(&ClusterService::key(it.network, &it.name))
    });
    for service in written {
        // The log refuses a row of no network.
        let Ok(network) = log.networks().get(service.network) else {
            continue;
        };
        normalize_name(&service.name)?;
        service.attributes.check_ports()?;
        check_usable(network, &service.attributes.addresses)?;
        for &address in &service.attributes.addresses {
            let mut same_network = others.iter().filter(|it| it.network == service.network);
            if let Some(other) = same_network.find(|it| it.attributes.addresses.contains(&address))
            {
                let service = other.name.clone();
                return Err(ServiceError::Taken { address, service });
            }
            if let Some((block, node)) = log.blocks().block_containing(service.network, address) {
                let member = log.member_list().iter().find(|(id, _)| **id == node);
                let node = member.map_or_else(|| node.to_string(), |(_, it)| it.name.to_string());
                return Err(ServiceError::Leased {
                    address,
                    block,
                    node,
                });
            }
        }
        others.push(service);
    }
    let entries: usize = others
        .iter()
        .map(|it| it.attributes.max_map_entries())
        .sum();
    (entries <= ServiceKey::MOST)
        .then_some(())
        .ok_or(ServiceError::Full)
}

/// What the leader asks of a block that a node claims.
pub fn check_block(log: &ClusterState, network: Vni, block: IpNet) -> Result<(), ServiceError> {
    let mut addresses = row::service_addresses(log.rows(), network);
    let within = addresses.find(|(address, _)| block.contains(address));
    within.map_or(Ok(()), |(address, service)| {
        Err(ServiceError::Taken { address, service })
    })
}
