//! The BPF maps for service load balancing. The agent writes the services and backends, and the BPF
//! programs write the connection table and the backend counters.

use std::os::fd::AsFd as _;

use aya::maps::MapData;
use overlay_ebpf::abi::{BackendKey, BackendStatsKey, Connection, Ip, Service, ServiceKey, map};
use rustix::time::{ClockId, clock_gettime};

use super::{
    error::BpfError,
    pin_root::PinRoot,
    pinned_table::{open_table, table},
    single::map_error,
    sys,
    table::Table,
};

const CONNECTION_SIZE: usize = size_of::<Connection>();
/// Maximum number of connections read per system call.
const BATCH_SIZE: usize = 1024;

#[derive(Debug)]
pub struct ServiceMaps {
    pub services: table!(ServiceKey => Service),
    pub backends: table!(BackendKey => Ip),
    /// Counters per backend. The BPF programs add the entries, and the agent deletes the entries of
    /// removed backends.
    pub stats: table!(BackendStatsKey => u64),
    connections: MapData,
    capacity: u32,
}

impl ServiceMaps {
    /// Opens the service maps. Returns `None` for a data plane of release 0.3, which lacks them but
    /// must still open so that the agent can take it over.
    pub(super) fn open(pins: &PinRoot) -> Result<Option<Self>, BpfError> {
        let names = [
            map::SERVICES,
            map::BACKENDS,
            map::BACKEND_STATS,
            map::CONNECTIONS,
        ];
        if !names.iter().all(|name| pins.map_path(name).exists()) {
            return Ok(None);
        }
        let connections = pins.open_map(map::CONNECTIONS)?;
        let info = connections
            .info()
            .map_err(map_error("open", map::CONNECTIONS))?;
        Ok(Some(Self {
            // This map needs no grace period, because the BPF programs look an entry up twice and
            // use it only if both values match. Waiting would be costly: the loss of one node
            // replaces the entries of many services.
            services: open_table(pins, map::SERVICES)?.without_grace_period(),
            backends: open_table(pins, map::BACKENDS)?,
            stats: open_table(pins, map::BACKEND_STATS)?,
            capacity: info.max_entries(),
            connections,
        }))
    }

    /// Returns the capacity of the connection table.
    pub const fn capacity(&self) -> u32 {
        self.capacity
    }

    /// Calls `visit` for each established entry of the connection table that has not expired.
    pub(super) fn for_each_live(&self, mut visit: impl FnMut(&Connection)) -> Result<(), BpfError> {
        let time = clock_gettime(ClockId::Monotonic);
        let now = Connection::tick(time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64);
        let (mut keys, mut values) = (
            vec![[0; 4]; BATCH_SIZE],
            vec![[0; CONNECTION_SIZE]; BATCH_SIZE],
        );
        let mut cursor = None;
        loop {
            let batch = sys::batch_read(
                self.connections.fd().as_fd(),
                cursor,
                &mut keys,
                &mut values,
            )
            .map_err(|error| map_error("read", map::CONNECTIONS)(error.into()))?;
            for value in &values[..batch.entries] {
                let entry: Connection = bytemuck::pod_read_unaligned(value);
                if entry.seen > Connection::CLAIMED && !entry.has_expired(entry.seen, now) {
                    visit(&entry);
                }
            }
            cursor = batch.next;
            if cursor.is_none() {
                return Ok(());
            }
        }
    }
}
