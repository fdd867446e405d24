//! Estimates how many entries of `policy_conns` each endpoint holds.

use std::{collections::BTreeMap, os::fd::AsFd as _, path::Path};

use bytemuck::pod_read_unaligned;
use overlay_ebpf::abi::{
    Connection, EndpointKey, LocalPort, LocalPortKey, PolicyBucket, PolicyConnection, PolicyOwners,
    map,
};

use super::{
    error::BpfError,
    events::monotonic_now,
    pin_root::PinRoot,
    pinned_table::{open_table, table},
    sys,
};

/// Number of buckets that are read. A keyed hash selects each connection's bucket, so the first
/// buckets are a fair sample.
const SAMPLE_LEN: usize = 256;

/// The estimated use of `policy_conns`, without ended connections and removed endpoints.
#[derive(Debug, Default)]
pub struct PolicyUsage {
    pub capacity: u64,
    /// Number of entries in use, including those without a known owner.
    pub total: u64,
    pub by_endpoint: BTreeMap<EndpointKey, u64>,
}

impl PolicyUsage {
    /// Samples the data plane pinned at `root`. The result is empty if that lacks the maps.
    pub fn sample(root: &Path) -> Result<Self, BpfError> {
        let pins = PinRoot::new(root);
        let names = [map::POLICY_CONNS, map::POLICY_OWNERS, map::LOCAL_PORTS];
        if !names.iter().all(|name| pins.has_map(name)) {
            return Ok(Self::default());
        }
        let ports: table!(LocalPortKey => LocalPort) = open_table(&pins, map::LOCAL_PORTS)?;
        let ports = ports.read()?;
        let (buckets, length) =
            read_start::<{ size_of::<PolicyBucket>() }>(&pins, map::POLICY_CONNS)?;
        let (owners, _) = read_start::<{ size_of::<PolicyOwners>() }>(&pins, map::POLICY_OWNERS)?;
        let now = Connection::tick(monotonic_now().as_nanos() as u64) as u32;
        let mut usage = Self::default();
        for (bucket, owners) in buckets.iter().zip(&owners) {
            let bucket: PolicyBucket = pod_read_unaligned(bucket);
            let owners: PolicyOwners = pod_read_unaligned(owners);
            for (entry, recorded) in bucket.connections.iter().zip(owners.devices) {
                let rank = PolicyConnection::eviction_rank(entry.expires, now);
                if PolicyConnection::has_ended(rank) {
                    continue;
                }
                let ifindex = entry.owner(recorded);
                if let Some(&LocalPort { vni, mac, .. }) = ports.get(&LocalPortKey { ifindex }) {
                    let reserved = [0; 2];
                    let endpoint = EndpointKey { vni, mac, reserved };
                    *usage.by_endpoint.entry(endpoint).or_default() += 1;
                    usage.total += 1;
                } else if ifindex == PolicyOwners::UNKNOWN {
                    usage.total += 1;
                }
            }
        }
        for count in usage.by_endpoint.values_mut().chain([&mut usage.total]) {
            *count = *count * length / buckets.len().max(1) as u64;
        }
        usage.capacity = length * PolicyBucket::WAYS as u64;
        Ok(usage)
    }
}

/// Returns the first [`SAMPLE_LEN`] values of an array, and the array's length.
fn read_start<const SIZE: usize>(
    pins: &PinRoot,
    name: &'static str,
) -> Result<(Vec<[u8; SIZE]>, u64), BpfError> {
    let map = pins.open_map(name)?;
    let length = map
        .info()
        .map_err(BpfError::map("open", name))?
        .max_entries();
    let (mut keys, mut values) = (vec![[0; 4]; SAMPLE_LEN], vec![[0; SIZE]; SAMPLE_LEN]);
    let batch = sys::batch_read(map.fd().as_fd(), None, &mut keys, &mut values)
        .map_err(|error| BpfError::map("read", name)(error.into()))?;
    values.truncate(batch.entries);
    Ok((values, length.into()))
}
