//! Reads and installs the overlay's own nftables tables.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use overlay_dataplane::objects::{Firewall, FlowTable, GatewayTable};
use overlay_nftables::{Family, TableContents};
use overlay_primitives::ownership::Ownership as _;
use parking_lot::Mutex;

use super::{
    FirewallError, esp, exit, flows, gateway, gateway_rules, subnets, table,
    table_changes::{DesiredTable, TableChanges, TableName},
};
use crate::nftables::{Nftables, NftablesError, NftablesSocket, TableSnapshot};

/// The names of the overlay's tables, which all have the family `inet`.
const NAMES: [&str; 6] = [
    table::NAME,
    esp::NAME,
    flows::NAME,
    gateway::NAME,
    subnets::NAME,
    exit::NAME,
];

pub(super) fn is_own_table(family: Family, name: &str) -> bool {
    family == Family::INET && NAMES.contains(&name)
}

/// Maximum age of a cached snapshot. The kernel applies a few changes, such as a chain's policy,
/// shortly after it has announced the new generation, and a snapshot can fall in between.
const CACHE_LIFETIME: Duration = Duration::from_secs(5);
/// Maximum number of attempts at an update that other transactions overtake. The tables are then
/// replaced, which takes longer and resets their counters.
const MAX_UPDATES: usize = 3;

/// The overlay's tables at one moment.
#[derive(Debug)]
pub(super) struct OwnSnapshot {
    read: TableSnapshot,
    read_at: Instant,
    /// A gateway state that the tables are known to match.
    gateway: OnceLock<GatewayTable>,
}

impl OwnSnapshot {
    fn read(socket: &NftablesSocket, earlier: Option<&Self>) -> Result<Arc<Self>, NftablesError> {
        Ok(Arc::new(Self {
            read: TableSnapshot::read(socket, &NAMES, earlier.map(|it| &it.read))?,
            read_at: Instant::now(),
            gateway: OnceLock::new(),
        }))
    }

    /// Returns `cached` if the ruleset has not changed since, and a new snapshot otherwise.
    fn refresh(
        socket: &NftablesSocket,
        cached: Option<Arc<Self>>,
    ) -> Result<Arc<Self>, NftablesError> {
        let generation = socket.generation()?;
        match cached {
            Some(it)
                if it.read.generation == generation && it.read_at.elapsed() < CACHE_LIFETIME =>
            {
                Ok(it)
            }
            earlier => Self::read(socket, earlier.as_deref()),
        }
    }

    /// Returns `None` if the table does not exist, or belongs to other software.
    pub(super) fn table(&self, name: &str) -> Option<&TableContents> {
        let found = self.read.tables.get(name);
        found.filter(|_| TableName(name).is_ours(found))
    }

    /// Returns the state of `inet overlay` and `inet overlay_esp`, without the accept rules in
    /// foreign chains. Returns `None` if `inet overlay` does not exist.
    pub(super) fn firewall(&self) -> Option<Firewall> {
        let mut firewall = table::parse(self.table(table::NAME)?);
        if let Some(contents) = self.table(esp::NAME) {
            let (peers, difference) = esp::parse(contents);
            let altered = difference.map(|it| format!("the nftables table inet overlay_esp {it}"));
            firewall.esp_from = peers.into_iter().collect();
            firewall.altered = firewall.altered.or(altered);
        }
        Some(firewall)
    }

    pub(super) fn flow_table(&self) -> Option<FlowTable> {
        self.table(flows::NAME).map(flows::parse)
    }

    /// Returns the state that `recorded` provides if `inet overlay_gateway` has exactly its rules,
    /// an empty state if the table has other rules, and `None` if the table does not exist.
    pub(super) fn gateway_table(
        &self,
        recorded: impl FnOnce() -> Option<GatewayTable>,
    ) -> Option<GatewayTable> {
        let installed = self.table(gateway::NAME)?;
        let is_installed = |recorded: &GatewayTable| {
            self.gateway.get() == Some(recorded)
                || installed
                    .difference(&gateway_rules::contents(recorded))
                    .is_none()
        };
        let Some(recorded) = recorded().filter(is_installed) else {
            return Some(GatewayTable::default());
        };
        self.gateway.get_or_init(|| recorded.clone());
        Some(recorded)
    }
}

/// The overlay's tables in one network namespace. They are read again only when the ruleset's
/// generation has changed.
#[derive(Debug, Default)]
pub(super) struct OwnTables {
    pub(super) nftables: Nftables,
    cache: Mutex<Option<Arc<OwnSnapshot>>>,
}

impl OwnTables {
    pub(super) async fn snapshot(&self) -> Result<Arc<OwnSnapshot>, FirewallError> {
        let cached = self.cache.lock().take();
        let refresh = move |socket: &NftablesSocket| OwnSnapshot::refresh(socket, cached);
        let snapshot = self.nftables.run(refresh).await?;
        *self.cache.lock() = Some(snapshot.clone());
        Ok(snapshot)
    }

    /// Changes the tables in one transaction, so that no packet meets a mix of old and new rules,
    /// and then checks the result.
    pub(super) async fn install(&self, desired: Vec<DesiredTable>) -> Result<(), FirewallError> {
        let cached = self.cache.lock().take();
        let install = move |socket: &NftablesSocket| {
            let mut snapshot = OwnSnapshot::refresh(socket, cached)?;
            let difference = |snapshot: &OwnSnapshot| {
                TableChanges::new(&snapshot.read, &desired).map(|it| it.difference())
            };
            if difference(&snapshot)?.is_none() {
                return Ok((snapshot, None));
            }
            for _ in 0..MAX_UPDATES {
                let result = socket.commit(&TableChanges::new(&snapshot.read, &desired)?.update());
                snapshot = OwnSnapshot::read(socket, Some(&snapshot))?;
                if difference(&snapshot)?.is_none() {
                    return Ok((snapshot, None));
                }
                // `ERESTART` means that a program has changed any table since the snapshot.
                if result.err().and_then(|error| error.errno()) != Some(libc::ERESTART) {
                    break;
                }
            }
            socket.commit(&TableChanges::new(&snapshot.read, &desired)?.replace())?;
            snapshot = OwnSnapshot::read(socket, Some(&snapshot))?;
            let difference = difference(&snapshot)?;
            Ok((snapshot, difference))
        };
        let (snapshot, difference) = self.nftables.run(install).await?;
        *self.cache.lock() = Some(snapshot);
        difference.map_or(Ok(()), |it| Err(FirewallError::NotApplied(it)))
    }

    /// Installs `inet overlay` and `inet overlay_esp`, or removes them if `desired` is `None`.
    pub(super) async fn install_firewall(
        &self,
        desired: Option<&Firewall>,
    ) -> Result<(), FirewallError> {
        self.install(vec![
            (table::NAME, desired.map(table::contents)),
            (
                esp::NAME,
                desired.and_then(|it| esp::contents(&it.esp_from.iter().copied().collect())),
            ),
        ])
        .await
    }
}
