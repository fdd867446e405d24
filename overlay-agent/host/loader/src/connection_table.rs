//! Reads the connection tables `connections` and `external_conns`, which only the BPF programs
//! write.

use std::os::fd::AsFd as _;

use aya::maps::MapData;
use overlay_ebpf::abi::Connection;

use super::{error::BpfError, events::monotonic_now, pin_root::PinRoot, sys};

const CONNECTION_SIZE: usize = size_of::<Connection>();
/// Maximum number of connections read per system call.
const BATCH_SIZE: usize = 1024;

#[derive(Debug)]
pub struct ConnectionTable {
    name: &'static str,
    map: MapData,
    capacity: u32,
}

impl ConnectionTable {
    /// Opens a table. Returns `None` for the data plane of an older release that lacks it.
    pub(super) fn open(pins: &PinRoot, name: &'static str) -> Result<Option<Self>, BpfError> {
        if !pins.has_map(name) {
            return Ok(None);
        }
        let map = pins.open_map(name)?;
        let capacity = map
            .info()
            .map_err(BpfError::map("open", name))?
            .max_entries();
        Ok(Some(Self {
            name,
            map,
            capacity,
        }))
    }

    /// Returns the maximum number of entries.
    pub const fn capacity(&self) -> u32 {
        self.capacity
    }

    /// Calls `visit` for each established entry of the connection table that has not expired.
    pub(super) fn for_each_live(&self, mut visit: impl FnMut(&Connection)) -> Result<(), BpfError> {
        let now = Connection::tick(monotonic_now().as_nanos() as u64);
        let (mut keys, mut values) = (
            vec![[0; 4]; BATCH_SIZE],
            vec![[0; CONNECTION_SIZE]; BATCH_SIZE],
        );
        let mut cursor = None;
        loop {
            let batch = sys::batch_read(self.map.fd().as_fd(), cursor, &mut keys, &mut values)
                .map_err(|error| BpfError::map("read", self.name)(error.into()))?;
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
