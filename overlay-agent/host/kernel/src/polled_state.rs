//! Kernel state that must be polled because it has no change notifications: sysctls, BPF links, the
//! maps and the stored list of shared ports.

use overlay_dataplane::objects::MapEntries;
use overlay_storage::shared_ports::SharedPorts;

use super::{
    bpf::{SmallMaps, WatchedLink, WatchedMap},
    host::{Host, HostError},
    sysctl::WatchedSysctl,
};

/// Examining this many links takes less than a millisecond.
const LINKS_PER_YIELD: usize = 256;

/// A reading of the polled state.
#[derive(Debug)]
pub struct PolledState {
    /// The sysctls that the agent has changed.
    sysctls: Vec<WatchedSysctl>,
    links: Vec<WatchedLink>,
    maps: Option<SmallMaps>,
    shared_ports: Vec<u16>,
}

/// Copies of the maps, which make a poll cheap. The caller resets them whenever it changes a map.
#[derive(Debug, Default)]
pub enum MapCopies {
    /// The maps have changed since the last poll, so copies would probably be wasted.
    #[default]
    Outdated,
    Missing,
    /// The maps had the expected entries when they were copied.
    Verified(Vec<WatchedMap>),
}

impl PolledState {
    pub fn read(host: &Host) -> Result<Self, HostError> {
        let mut sysctls = Vec::new();
        for name in host.original_sysctls.read()?.keys() {
            sysctls.extend(WatchedSysctl::open(name)?);
        }
        let links = host.programs.pinned().map(|it| it.watch_links());
        Ok(Self {
            sysctls,
            links: links.transpose()?.unwrap_or_default(),
            maps: small_maps(host)?,
            shared_ports: shared_ports(host)?,
        })
    }

    /// Returns whether the kernel differs from this reading. This takes one system call for most
    /// objects, and yields so that the caller can cancel it. It also compares the large maps if
    /// `large_maps` has their expected entries.
    pub async fn has_changed(
        &self,
        host: &Host,
        large_maps: Option<&MapEntries>,
        copies: &mut MapCopies,
    ) -> Result<bool, HostError> {
        host.firewall.foreign.poll_legacy_tables();
        for (index, links) in self.links.chunks(LINKS_PER_YIELD).enumerate() {
            if index > 0 {
                tokio::task::yield_now().await;
            }
            if !links.iter().all(WatchedLink::is_intact) {
                return Ok(true);
            }
        }
        Ok(self.sysctls.iter().any(WatchedSysctl::has_changed)
            || self.have_maps_changed(host, large_maps, copies)?
            || self.shared_ports != shared_ports(host)?)
    }

    fn have_maps_changed(
        &self,
        host: &Host,
        large_maps: Option<&MapEntries>,
        copies: &mut MapCopies,
    ) -> Result<bool, HostError> {
        // The copies are taken before the comparison, so that they cannot hide a change.
        let new = match copies {
            MapCopies::Verified(maps) if maps.iter().all(WatchedMap::is_intact) => {
                return Ok(false);
            }
            MapCopies::Missing => {
                (host.programs.pinned()).and_then(|it| it.watch_maps(large_maps.is_some()))
            }
            MapCopies::Outdated | MapCopies::Verified(_) => None,
        };
        *copies = MapCopies::Missing;
        let has_changed = self.maps != small_maps(host)?
            || large_maps.map_or(Ok(false), |known| host.large_maps_differ(known))?;
        if let Some(maps) = new.filter(|_| !has_changed) {
            *copies = MapCopies::Verified(maps);
        }
        Ok(has_changed)
    }
}

fn small_maps(host: &Host) -> Result<Option<SmallMaps>, HostError> {
    let maps = host.programs.pinned().map(|it| it.maps().read_small());
    Ok(maps.transpose()?)
}

fn shared_ports(host: &Host) -> Result<Vec<u16>, HostError> {
    Ok(SharedPorts::new(&host.directories.state).read()?)
}
