//! Counts the entries of the connection tables, per backend and per client.

use std::{collections::BTreeMap, path::Path};

use overlay_ebpf::abi::{
    BackendStatsKey, Connection, EndpointKey, LocalPort, LocalPortKey, TotalUsage, map,
};
use overlay_service::table_usage::{TableUsage, is_open_service_connection};

use super::{
    connection_table::ConnectionTable,
    error::BpfError,
    maps::Maps,
    pin_root::PinRoot,
    pinned_table::{open_table, table},
    single::SingleEntryMap,
};

/// The result of [`Maps::count_open_connections`].
#[derive(Debug, Default)]
pub struct OpenConnections {
    pub by_backend: BTreeMap<BackendStatsKey, u64>,
    /// The name, the number of live entries and the capacity of each connection table.
    pub tables: Vec<(&'static str, u64, u64)>,
}

impl Maps {
    /// Counts the open service connections of this node's endpoints and external clients. A TCP
    /// connection counts until it closes, and a UDP flow counts if it has sent packets recently.
    pub fn count_open_connections(&self) -> Result<OpenConnections, BpfError> {
        let mut open = OpenConnections::default();
        for (name, table) in [
            (map::CONNECTIONS, self.internal_connections()),
            (map::EXTERNAL_CONNS, self.external_connections.as_ref()),
        ] {
            let Some(table) = table else { continue };
            let mut entries = 0;
            self.for_each_attached(table, |port, connection| {
                entries += 1;
                if is_open_service_connection(connection) {
                    let key = BackendStatsKey {
                        service: connection.service,
                        backend: connection.backend,
                        vni: port.vni.into(),
                    };
                    *open.by_backend.entry(key).or_default() += 1;
                }
            })?;
            open.tables.push((name, entries, table.capacity().into()));
        }
        Ok(open)
    }

    /// Reads both connection tables, and counts their entries per client.
    pub fn table_usage(&self) -> Result<TableUsage, BpfError> {
        let mut usage = TableUsage::default();
        let endpoint = |port: &LocalPort| EndpointKey {
            vni: port.vni,
            mac: port.mac,
            reserved: [0; 2],
        };
        if let Some(table) = self.internal_connections() {
            usage.capacity = table.capacity().into();
            self.for_each_attached(table, |port, connection| {
                usage.add(endpoint(port), connection);
            })?;
        }
        if let Some(table) = &self.external_connections {
            usage.external_capacity = table.capacity().into();
            self.for_each_attached(table, |port, connection| {
                usage.add_external(endpoint(port), connection);
            })?;
        }
        Ok(usage)
    }

    fn internal_connections(&self) -> Option<&ConnectionTable> {
        self.service_maps.as_ref().map(|maps| &maps.connections)
    }

    /// Calls `visit` for each live entry whose endpoint still exists.
    fn for_each_attached(
        &self,
        table: &ConnectionTable,
        mut visit: impl FnMut(&LocalPort, &Connection),
    ) -> Result<(), BpfError> {
        let ports = self.local_ports.read()?;
        table.for_each_live(|connection| {
            let ifindex = connection.device;
            if let Some(port) = ports.get(&LocalPortKey { ifindex }) {
                visit(port, connection);
            }
        })
    }
}

/// Returns whether more than half of `connections` may be in use in the data plane pinned at `root`,
/// without reading the table. The counter that this function reads includes expired entries.
pub fn may_have_many_connections(root: &Path) -> Result<bool, BpfError> {
    let pins = PinRoot::checked(root)?;
    let table = ConnectionTable::open(&pins, map::CONNECTIONS)?;
    let Some(table) = table.filter(|_| pins.has_map(map::TOTAL_USAGE)) else {
        return Ok(false);
    };
    let total: [u8; size_of::<TotalUsage>()] =
        SingleEntryMap::open(&pins, map::TOTAL_USAGE)?.get()?;
    let total: TotalUsage = bytemuck::pod_read_unaligned(&total);
    Ok(total.held > u64::from(table.capacity() / 2))
}

/// Deletes the quota counters of removed endpoints in the data plane pinned at `root`. The BPF
/// programs delete a counter only when they reclaim the last connection of a removed endpoint, and
/// a full map would deny every connection of a new endpoint.
pub fn prune_client_usage(root: &Path) -> Result<(), BpfError> {
    let pins = PinRoot::checked(root)?;
    if !pins.has_map(map::CLIENT_USAGE) || !pins.has_map(map::LOCAL_PORTS) {
        return Ok(());
    }
    let mut usage: table!(LocalPortKey => u64) = open_table(&pins, map::CLIENT_USAGE)?;
    let ports: table!(LocalPortKey => LocalPort) = open_table(&pins, map::LOCAL_PORTS)?;
    for client in usage.read()?.keys() {
        if ports.get(client)?.is_none() {
            usage.delete(client)?;
        }
    }
    Ok(())
}
