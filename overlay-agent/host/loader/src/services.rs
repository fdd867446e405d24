//! The BPF maps for service load balancing. The agent writes the services and backends, and the BPF
//! programs write the connection table and the backend counters.

use overlay_ebpf::abi::{BackendKey, BackendStatsKey, Ip, Service, ServiceKey, map};

use super::{
    connection_table::ConnectionTable,
    error::BpfError,
    pin_root::PinRoot,
    pinned_table::{open_table, table},
};

#[derive(Debug)]
pub struct ServiceMaps {
    pub services: table!(ServiceKey => Service),
    pub backends: table!(BackendKey => Ip),
    /// Counters per backend. The BPF programs add the entries, and the agent deletes the entries of
    /// removed backends.
    pub stats: table!(BackendStatsKey => u64),
    pub connections: ConnectionTable,
}

impl ServiceMaps {
    /// Opens the service maps. Returns `None` for a data plane of release 0.3, which lacks them but
    /// must still open so that the agent can take it over.
    pub(super) fn open(pins: &PinRoot) -> Result<Option<Self>, BpfError> {
        let names = [map::SERVICES, map::BACKENDS, map::BACKEND_STATS];
        if !names.iter().all(|name| pins.has_map(name)) {
            return Ok(None);
        }
        let Some(connections) = ConnectionTable::open(pins, map::CONNECTIONS)? else {
            return Ok(None);
        };
        Ok(Some(Self {
            // This map needs no grace period, because the BPF programs look an entry up twice and
            // use it only if both values match. Waiting would be costly: the loss of one node
            // replaces the entries of many services.
            services: open_table(pins, map::SERVICES)?.without_grace_period(),
            backends: open_table(pins, map::BACKENDS)?,
            stats: open_table(pins, map::BACKEND_STATS)?,
            connections,
        }))
    }
}
