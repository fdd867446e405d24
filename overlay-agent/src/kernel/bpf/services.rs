//! The maps of services: those that the agent fills, and what the programs keep of connections.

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
/// Connections that one system call reads.
const BATCH_SIZE: usize = 1024;

#[derive(Debug)]
pub struct ServiceMaps {
    pub services: table!(ServiceKey => Service),
    pub backends: table!(BackendKey => Ip),
    /// The programs add entries, and the agent removes those of backends that are gone.
    pub stats: table!(BackendStatsKey => u64),
    connections: MapData,
    capacity: u32,
}

impl ServiceMaps {
    /// `None` in a data plane of release 0.3, which must open to be taken over.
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
            // The programs read an entry twice. A node that is lost replaces those of many services.
            services: open_table(pins, map::SERVICES)?.without_grace_period(),
            backends: open_table(pins, map::BACKENDS)?,
            stats: open_table(pins, map::BACKEND_STATS)?,
            capacity: info.max_entries(),
            connections,
        }))
    }

    /// Connections that fit.
    pub const fn capacity(&self) -> u32 {
        self.capacity
    }

    /// Passes on each entry of `connections` that is not another's to take.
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
