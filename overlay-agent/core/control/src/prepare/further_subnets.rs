//! Prepares the creation of a network that has several subnets of one IP family.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::{
    network::{
        growth::{MIN_RELEASE, is_assigned_by_engine, without_subnet_labels},
        networks::{ClusterNetwork, NetworkError, NetworkRequest},
    },
    replicated::{error::LogCommandError, state::ClusterState},
};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::growth;
use overlay_primitives::address::{family::Family, subnet::Subnet};

/// Keeps the first subnet of each IP family, and stores the others as added subnets. Labels of that
/// kind that the requester has set are dropped, because nothing has checked them.
pub(super) fn move_to_labels(
    log: &ClusterState,
    mut request: NetworkRequest,
) -> Result<NetworkRequest, LogCommandError> {
    request.labels = without_subnet_labels(&request.labels);
    let mut families = BTreeSet::new();
    let further = (request.subnets).extract_if(.., |it| {
        !families.insert(Family::from_address(it.net.addr()))
    });
    let further = Vec::from_iter(further);
    if further.is_empty() {
        return Ok(request);
    }
    let mut subnets = BTreeMap::new();
    for subnet in &request.subnets {
        let subnet = Subnet::new(subnet).map_err(NetworkError::from)?;
        subnets.insert(subnet.family(), subnet);
    }
    let initial = ClusterNetwork {
        name: request.name.clone(),
        // No network has this VNI, so the check below exempts none.
        vni: Vni::PLAIN_PROBES,
        encrypted: request.encrypted,
        attachable: request.attachable,
        replicate: request.replicate,
        mtu: request.mtu,
        subnets,
        rules: Vec::new(),
        labels: request.labels.clone(),
        created: log.time(),
    };
    if is_assigned_by_engine(&initial) || super::placeholder::is_unnamed(&initial) {
        return Err(NetworkError::Subnets { name: request.name }.into());
    }
    log.check_min_release(MIN_RELEASE)?;
    let grown = initial.with_subnets(&further)?;
    growth::check_free(log, &grown, &Vec::from_iter(grown.added_subnets()))?;
    request.labels = grown.labels;
    Ok(request)
}
