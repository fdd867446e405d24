//! The firewall: nftables table `inet overlay`, and accept rules for the overlay's packets in the foreign
//! chains that could drop them. [`overlay_core::firewall::placement`] decides where those rules go.
//!
//! All of it is changed by one transaction. Where somebody refuses that, each chain of other software gets
//! one of its own: the table stands whatever others allow.
//!
//! What is set and what is found are both nft's JSON, so whatever others change in our table shows as
//! a difference.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
};

use futures_util::future::{join5, try_join_all};
use overlay_core::{
    dataplane::{
        objects::{Firewall, FlowTable, ForeignChain, OwnedTable, REENTRY_DEVICE},
        underlay::KernelFeatures,
    },
    diagnostic::REMEDY,
};
use serde_json::Value;

use self::foreign_rules::{ForeignRules, Tables};
pub use self::legacy_size::{TableSize, table_sizes as legacy_table_sizes};

mod command;
mod esp;
pub mod flows;
mod foreign;
mod foreign_rules;
pub mod gateway;
mod gateway_rules;
mod generation;
mod legacy;
mod legacy_size;
mod nft;
mod table;

#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    /// Encrypted networks stay closed without it.
    #[error(
        "the `nft` command is missing{REMEDY}install nftables; until then, encrypted networks \
         stay closed (their traffic is dropped)"
    )]
    NftMissing,
    #[error(
        "legacy iptables rules are active, but the `{0}` command that is needed to allow overlay \
         traffic through them is missing{REMEDY}install iptables"
    )]
    IptablesMissing(&'static str),
    #[error("cannot run `{program}`: {error}")]
    Run {
        program: &'static str,
        error: std::io::Error,
    },
    #[error("`{program}` failed to {action}: {stderr}{}", hint(.stderr))]
    CommandFailed {
        program: &'static str,
        action: String,
        stderr: String,
    },
    #[error("cannot parse the output of `{program}`: {reason}")]
    InvalidOutput {
        program: &'static str,
        reason: String,
    },
    #[error("cannot read {path}: {error}")]
    Read {
        path: &'static str,
        error: std::io::Error,
    },
    /// What was set is not what is there now.
    #[error("the firewall rules differ from the rules that were just installed: {0}")]
    NotApplied(String),
}

/// Packets and their bytes, from the IP header on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PacketCounter {
    pub packets: u64,
    pub bytes: u64,
}

/// The named counters of table `inet overlay`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FirewallCounters {
    /// What local processes sent to the underlay port.
    pub local_injection: PacketCounter,
    /// What came to the IP stack from a device of ours whose program should have taken it.
    pub stray: PacketCounter,
    /// What was about to leave in clear; `None` where the block policies alone see to that.
    pub cleartext: Option<PacketCounter>,
}

fn hint(stderr: &str) -> &'static str {
    if stderr.contains("Operation not permitted") {
        " (this requires root, or CAP_NET_ADMIN in this network namespace; a table that is owned \
         by another daemon can only be changed by that daemon)"
    } else {
        ""
    }
}

/// One kind of the agent's accept rules in a foreign chain. Indices count all rules of the chain.
#[derive(Debug, Clone, PartialEq, Eq)]
struct AcceptRuleState {
    /// Whether the rule is installed once, and at its position.
    in_place: bool,
    /// The indices of the installed copies.
    installed: Vec<usize>,
    /// The index at which the rule belongs; `None` if the chain needs no such rule.
    position: Option<usize>,
    /// The nftables handle of each rule of the chain.
    handles: Vec<Option<u64>>,
}

/// What nft lists.
#[derive(Debug)]
struct RulesetSnapshot {
    /// Our table, if it is there.
    table: Option<Vec<Value>>,
    /// The table that marks ESP from peers, if it is there.
    esp: Option<Vec<Value>>,
    /// The table that remembers flows, if it is there.
    flows: Option<Vec<Value>>,
    /// Digest of the table for gateways, if it is there.
    gateway: Option<[u8; 32]>,
    /// The foreign base chains that packets of the overlay pass, except for those in `read_only`.
    foreign: BTreeSet<ForeignChain>,
    /// Such chains in tables that only their owners can change.
    read_only: BTreeSet<ForeignChain>,
    /// The chains of both kinds whose table is switched off.
    dormant: BTreeSet<ForeignChain>,
    /// The rules of `foreign`, and of the other chains that decisions have requested since.
    rules: Mutex<Tables>,
    /// Tables that only their owners can change, and that may drop packets of the overlay.
    owned: BTreeSet<OwnedTable>,
}

impl RulesetSnapshot {
    /// nft takes several commands at once, but lists nothing then but the table that the last of them names (1.0.6).
    /// So each object is listed by a process of its own, all of them side by side.
    async fn read() -> Result<Self, FirewallError> {
        let chains = nft::list_chains().await?;
        let mut traversed = foreign::filter_chains(&chains);
        let mut owned = BTreeSet::new();
        let (mut read_only, mut dormant) = (BTreeSet::new(), BTreeSet::new());
        for (family, name) in foreign::tables_with_flags(&chains) {
            let table = nft::show_table(&family, &name).await?;
            let inside = |chain: &ForeignChain| {
                chain.table == name && foreign::family_name(chain.family) == Some(family.as_str())
            };
            if foreign::has_flag(&table, "dormant") {
                dormant.extend(traversed.iter().filter(|chain| inside(chain)).cloned());
            }
            if foreign::has_flag(&table, "owner") {
                let (in_table, others) = traversed.into_iter().partition(inside);
                owned.extend(foreign::blocking_owned_table(&name, &table, &in_table));
                read_only.extend(in_table);
                traversed = others;
            }
        }
        let foreign = try_join_all(traversed.iter().map(async |chain| {
            let name = chain.name();
            let rules = foreign_rules::list_chain(&name).await?;
            Ok::<_, FirewallError>((name, rules))
        }));
        let list_own = async |name| match table::is_listed(&chains, name) {
            true => nft::list_table(name).await,
            false => Ok(None),
        };
        let (table, esp, flows) = (
            list_own(table::NAME),
            list_own(esp::NAME),
            list_own(flows::NAME),
        );
        let (foreign, table, esp, flows, gateway) =
            join5(foreign, table, esp, flows, list_own(gateway::NAME)).await;
        let mut rules = Tables::new();
        for (name, chain) in foreign? {
            let table = rules.entry((name.family, name.table)).or_default();
            table.chains.insert(name.chain, chain);
        }
        Ok(Self {
            table: table?,
            esp: esp?,
            flows: flows?,
            gateway: gateway?.as_deref().map(gateway::digest),
            foreign: traversed,
            read_only,
            dormant,
            rules: Mutex::new(rules),
            owned,
        })
    }

    /// Our firewall without its accepts; `None` without its table.
    fn own_tables(&self) -> Option<Firewall> {
        let mut firewall = table::parse_listing(self.table.as_deref()?);
        if let Some(listing) = &self.esp {
            let (peers, difference) = esp::parse_listing(listing);
            let altered = difference
                .map(|difference| format!("the nftables table inet overlay_esp {difference}"));
            firewall.esp_from = peers;
            firewall.altered = firewall.altered.or(altered);
        }
        Some(firewall)
    }
}

/// The firewall of one network namespace, used from its threads. nft is asked again only when the ruleset
/// has changed: to run it costs more than all else that a look does.
#[derive(Debug, Default)]
pub struct FirewallView(Mutex<Option<(u32, Arc<RulesetSnapshot>)>>);

impl FirewallView {
    async fn snapshot(&self) -> Result<Arc<RulesetSnapshot>, FirewallError> {
        let generation = generation::current();
        let cached = self.cache().clone();
        if let Some((cached_generation, snapshot)) = cached
            && Some(cached_generation) == generation
        {
            return Ok(snapshot);
        }
        let snapshot = Arc::new(RulesetSnapshot::read().await?);
        // It may have changed between two commands.
        let unchanged = generation.filter(|_| generation::current() == generation);
        *self.cache() = unchanged.map(|generation| (generation, snapshot.clone()));
        Ok(snapshot)
    }

    fn cache(&self) -> std::sync::MutexGuard<'_, Option<(u32, Arc<RulesetSnapshot>)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Our firewall as it is; `None` if nothing of it is there.
    pub async fn observe(&self) -> Result<Option<Firewall>, FirewallError> {
        let snapshot = self.snapshot().await?;
        let accepts = read_accept_rules(&snapshot, &BTreeSet::new()).await?;
        Ok(observed_firewall(&snapshot, &accepts))
    }

    /// The table that remembers flows.
    pub async fn flow_table(&self) -> Result<Option<FlowTable>, FirewallError> {
        Ok(self
            .snapshot()
            .await?
            .flows
            .as_deref()
            .map(flows::parse_listing))
    }

    /// Every foreign chain that packets of the overlay pass and that can be changed.
    pub async fn foreign_chains(&self) -> Result<BTreeSet<ForeignChain>, FirewallError> {
        writable_chains(&*self.snapshot().await?)
    }

    pub(super) async fn foreign_rules(&self) -> Result<ForeignRules, FirewallError> {
        ForeignRules::list(self.snapshot().await?).await
    }

    /// The tables that cannot be changed, and may drop packets of the overlay.
    pub async fn owned_tables(&self) -> Result<BTreeSet<OwnedTable>, FirewallError> {
        Ok(self.snapshot().await?.owned.clone())
    }

    /// Whether the `nft` command runs and reaches the kernel.
    pub async fn is_nft_available(&self) -> bool {
        // Should only our way of listing fail, that error is for who asks next.
        self.snapshot().await.is_ok() || is_nft_available().await
    }

    /// Makes the firewall be `wanted`. The table is replaced in one transaction, so there is no instant
    /// without the drop, and stands also if an accept then fails.
    pub async fn apply(&self, desired: &Firewall) -> Result<(), FirewallError> {
        let snapshot = self.snapshot().await?;
        let accepts = read_accept_rules(&snapshot, &desired.accepts).await?;
        if observed_firewall(&snapshot, &accepts).as_ref() == Some(desired) {
            return Ok(());
        }
        let tables_only = Firewall {
            accepts: BTreeSet::new(),
            ..desired.clone()
        };
        let is_installed =
            |snapshot: &RulesetSnapshot| snapshot.own_tables() == Some(tables_only.clone());
        let mut tables = Vec::new();
        if !is_installed(&snapshot) {
            tables.extend(table::replace_commands(desired));
            tables.extend(esp::replace_commands(&desired.esp_from));
        }
        let action = "install the overlay's firewall rules";
        apply_changes(action, tables, &desired.accepts, &accepts).await?;
        let snapshot = self.snapshot().await?;
        if is_installed(&snapshot) {
            return Ok(());
        }
        let reason = snapshot.own_tables().and_then(|tables| tables.altered);
        Err(FirewallError::NotApplied(reason.unwrap_or_else(|| {
            "another program is changing the rules at the same time".to_owned()
        })))
    }

    /// Removes the table and every accept of ours; what is not there is removed already.
    pub async fn remove(&self) -> Result<(), FirewallError> {
        let snapshot = self.snapshot().await?;
        let mut tables = Vec::new();
        if snapshot.table.is_some() || snapshot.esp.is_some() {
            tables.extend(table::remove_commands());
            tables.extend(esp::replace_commands(&BTreeSet::new()));
        }
        let action = "remove the overlay's firewall rules";
        let accepts = read_accept_rules(&snapshot, &BTreeSet::new()).await?;
        apply_changes(action, tables, &BTreeSet::new(), &accepts).await
    }
}

/// Executes the commands for our tables, and makes our accepts, of which `found` are there, stand in `wanted` and
/// nowhere else.
async fn apply_changes(
    action: &str,
    tables: Vec<Value>,
    desired: &BTreeSet<ForeignChain>,
    found: &BTreeMap<ForeignChain, AcceptRuleState>,
) -> Result<(), FirewallError> {
    let accepts = accept_commands(desired, found);
    let combined = [&tables]
        .into_iter()
        .chain(accepts.values())
        .flatten()
        .cloned()
        .collect();
    let mut result = Ok(());
    if accepts.is_empty() || nft::apply(action, combined).await.is_err() {
        nft::apply(action, tables).await?;
        result = apply_accepts_per_chain(accepts).await;
    }
    result.and(legacy::sync_accept_rules(desired, found).await)
}

fn writable_chains(snapshot: &RulesetSnapshot) -> Result<BTreeSet<ForeignChain>, FirewallError> {
    let mut chains = legacy::chains()?;
    chains.extend(snapshot.foreign.iter().cloned());
    Ok(chains)
}

/// The agent's firewall as listed; `None` if nothing of it is there.
fn observed_firewall(
    snapshot: &RulesetSnapshot,
    accepts: &BTreeMap<ForeignChain, AcceptRuleState>,
) -> Option<Firewall> {
    let installed = accepts
        .keys()
        .filter(|it| !accepts[it].installed.is_empty());
    let (in_force, displaced): (BTreeSet<_>, BTreeSet<_>) =
        installed.cloned().partition(|it| accepts[it].in_place);
    let tables = snapshot.own_tables().or_else(|| {
        (!in_force.is_empty() || !displaced.is_empty()).then(|| Firewall {
            altered: Some("the nftables table inet overlay is missing".to_owned()),
            ..Firewall::default()
        })
    })?;
    Some(Firewall {
        accepts: in_force,
        displaced,
        ..tables
    })
}

/// Our nftables tables. A host without `nft` has none.
pub(super) async fn observe(
    view: &FirewallView,
    features: Option<KernelFeatures>,
) -> Result<(Option<Firewall>, Option<FlowTable>), FirewallError> {
    if !has_nft(view, features).await {
        return Ok((None, None));
    }
    match view.observe().await {
        // `nft` was removed a moment ago.
        Err(FirewallError::NftMissing) => Ok((None, None)),
        observed => Ok((observed?, view.flow_table().await?)),
    }
}

async fn has_nft(view: &FirewallView, features: Option<KernelFeatures>) -> bool {
    match features {
        Some(features) => features.nft,
        None => view.is_nft_available().await,
    }
}

/// As [`FirewallView::apply`], for who does it once.
pub async fn apply(desired: &Firewall) -> Result<(), FirewallError> {
    FirewallView::default().apply(desired).await
}

/// As [`FirewallView::remove`], for who does it once.
pub async fn remove() -> Result<(), FirewallError> {
    FirewallView::default().remove().await
}

/// As [`FirewallView::is_nft_available`], for who asks once.
pub async fn is_nft_available() -> bool {
    nft::is_available().await
}

/// The commands by which our accepts stand in `wanted` and nowhere else, by chain of nftables.
fn accept_commands<'a>(
    desired: &BTreeSet<ForeignChain>,
    found: &'a BTreeMap<ForeignChain, AcceptRuleState>,
) -> BTreeMap<&'a ForeignChain, Vec<Value>> {
    let mut all = BTreeMap::new();
    for (chain, accept) in found {
        let desired = desired.contains(chain);
        if accept.in_place && desired {
            continue;
        }
        let mut commands =
            Vec::from_iter(foreign::insert_command(chain, accept).filter(|_| desired));
        commands.extend(foreign::remove_commands(chain, accept));
        if !commands.is_empty() {
            all.insert(chain, commands);
        }
    }
    all
}

/// The first error is returned once all others are set.
async fn apply_accepts_per_chain(
    commands: BTreeMap<&ForeignChain, Vec<Value>>,
) -> Result<(), FirewallError> {
    let mut result = Ok(());
    for (chain, commands) in commands {
        let action = format!(
            "allow overlay traffic in chain {} of table {}",
            chain.chain, chain.table
        );
        match nft::apply(&action, commands).await {
            // The chain has gone meanwhile, as those of a firewall that is loaded anew: it needs none.
            Err(FirewallError::CommandFailed { stderr, .. })
                if nft::is_not_found_error(&stderr) => {}
            applied => result = result.and(applied),
        }
    }
    result
}

/// Makes the kernel remember flows, whatever stands under the table's name.
pub async fn set_flow_table() -> Result<(), FirewallError> {
    nft::apply(
        "create the flowtable",
        flows::replace_commands(REENTRY_DEVICE),
    )
    .await
}

/// Whether this kernel and its `nft` can do that, tried where nothing is sent: in the network namespace of the
/// calling thread, which must be its own.
pub async fn probe_flow_table() -> Result<(), FirewallError> {
    nft::apply("create the flowtable", flows::replace_commands("lo")).await
}

/// Removes the table that remembers flows; what is not there is removed already.
pub async fn remove_flow_table() -> Result<(), FirewallError> {
    nft::apply("remove the flowtable", flows::remove_commands()).await
}

/// What our table has dropped; `None` without it.
pub async fn counters() -> Result<Option<FirewallCounters>, FirewallError> {
    Ok(nft::list_table(table::NAME)
        .await?
        .and_then(|listing| table::parse_counters(&listing)))
}

/// The agent's accept rules that are installed or `wanted`.
async fn read_accept_rules(
    snapshot: &Arc<RulesetSnapshot>,
    desired: &BTreeSet<ForeignChain>,
) -> Result<BTreeMap<ForeignChain, AcceptRuleState>, FirewallError> {
    let mut rules = ForeignRules::list(snapshot.clone()).await?;
    Ok(rules.accepts(desired).await)
}
