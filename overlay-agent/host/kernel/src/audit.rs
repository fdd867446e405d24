//! Reads the kernel tables that grow with the cluster, on a thread that does not own the [`Host`].
//! See [`overlay_dataplane::audit`].

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use overlay_dataplane::{desired::DataPlane, objects::MapEntries, reconcile::KernelSnapshot};

use super::{
    bpf::PinnedBpf,
    host::{Host, HostError},
    rtnl, underlay, xfrm,
};
use crate::{
    devices::{links, neighbours},
    programs::map_entries::LargeMaps,
    routing::routes::RouteResolver,
};

/// Read access to the large BPF maps of a [`Host`]. Each method replaces a part of the known state
/// with the observed state.
pub struct MapReader {
    pins: PathBuf,
    devices: BTreeMap<u32, String>,
}

impl MapReader {
    pub fn new(host: &Host) -> Self {
        Self {
            pins: host.directories.pins.clone(),
            devices: host.devices.clone(),
        }
    }

    /// Reads the maps `peers` and `vteps`, and also the other large maps if `all` is set.
    pub fn read(&self, entries: &mut MapEntries, all: bool) -> Result<(), HostError> {
        let Some(pinned) = PinnedBpf::open(&self.pins)? else {
            return Ok(());
        };
        let maps = LargeMaps::new(pinned.maps(), &self.devices);
        if !all {
            return Ok(maps.read_peers(entries)?);
        }
        maps.read_all(entries)?;
        Ok(maps.read_policies(entries)?)
    }
}

/// Reads the SAs, the XFRM policies and the conflicts with other software into `state`.
pub async fn read_xfrm(desired: &DataPlane, state: &mut KernelSnapshot) -> Result<(), HostError> {
    let handle = xfrm::Handle::open(xfrm::Ownership::from_settings(&desired.settings))?;
    (state.objects.policies, state.objects.states) =
        xfrm::observe(&handle, &[], &state.objects).await?;
    (
        state.underlay.xfrm_conflicts,
        state.underlay.unrelated_xfrm_destinations,
    ) = underlay::xfrm_conflicts(&handle, desired).await?;
    Ok(())
}

/// Removes the routes to former peers from `state`, so that an audit does not report them as drift.
pub fn drop_former_routes(desired: &DataPlane, state: &mut KernelSnapshot) {
    let vteps: BTreeSet<_> = desired.peers.values().map(|peer| peer.vtep).collect();
    let marked = state.underlay.marked_routes.as_mut();
    for routes in marked.into_iter().chain([&mut state.underlay.routes]) {
        routes.retain(|vtep, _| vteps.contains(vtep));
    }
    (state.underlay.relay_routes).retain(|index, _| desired.relay_links.contains_key(index));
}

/// Reads the routes to the peers and the neighbour entries into `state`.
pub async fn read_routes(desired: &DataPlane, state: &mut KernelSnapshot) -> Result<(), HostError> {
    let handle = rtnl::Handle::open()?;
    let devices = links::list(&handle).await?;
    let found = neighbours::observe(&handle, &devices).await?;
    state.objects.neighbours = found.into_iter().collect();
    let resolver = RouteResolver::new(&handle, &devices);
    let underlay = &mut state.underlay;
    underlay::update_peer_routes(&handle, &resolver, desired, underlay, true).await?;
    underlay.static_next_hops = neighbours::static_next_hops(&handle, &devices, underlay).await?;
    Ok(())
}

impl Host {
    /// Returns whether the kernel differs from `now` in a map entry that differs between `before`
    /// and `observed`. The agent has kept changing the maps during the audit, so most such entries
    /// are not drift.
    pub async fn confirm_map_drift(
        &self,
        [before, observed, now]: [&MapEntries; 3],
    ) -> Result<bool, HostError> {
        let Some(pinned) = self.pinned() else {
            return Ok(false);
        };
        let differs = |devices: &BTreeMap<u32, String>| {
            LargeMaps::new(pinned.maps(), devices).differ([before, observed, now])
        };
        if !differs(&self.devices)? {
            return Ok(false);
        }
        // The cached names lack the devices of endpoints that were attached since the last check.
        let devices = links::list(&self.rtnl).await?.into_values();
        Ok(differs(&devices.map(|it| (it.index, it.name)).collect())?)
    }

    /// Returns whether the large BPF maps differ from `known`. It ignores the network policies.
    pub fn large_maps_differ(&self, known: &MapEntries) -> Result<bool, HostError> {
        let Some(pinned) = self.pinned() else {
            return Ok(false);
        };
        let mut observed = known.clone();
        LargeMaps::new(pinned.maps(), &self.devices).read_all(&mut observed)?;
        Ok(observed != *known)
    }
}
