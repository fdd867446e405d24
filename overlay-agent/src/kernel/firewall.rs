//! Manages the nftables table `inet overlay`, and adds accept rules for overlay traffic to foreign
//! chains (chains of other software) that could drop it. [`overlay_core::firewall::placement`]
//! decides where those rules go.
//!
//! The overlay's tables and each foreign chain get separate transactions, so that an unwritable
//! foreign chain cannot block the overlay's tables.
//!
//! The agent reads its tables back from the kernel and compares them with the desired objects, so
//! any modification by other software is detected.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, PoisonError},
};

use futures_util::future::try_join_all;
use overlay_core::{
    dataplane::{
        objects::{Firewall, FlowTable, ForeignChain, OwnedTable, REENTRY_DEVICE},
        underlay::KernelFeatures,
    },
    diagnostic::REMEDY,
};
use overlay_protocols::nftables::{Family, Query, TableId};
use serde_json::Value;

use self::foreign_rules::ForeignRules;
pub use self::legacy_size::{
    TableSize, has_prerouting_rules as has_legacy_prerouting_rules,
    table_sizes as legacy_table_sizes,
};
use self::{
    listed::Tables,
    own::{OwnSnapshot, OwnTables},
};
use super::nftables::{Nftables, NftablesError, NftablesSocket, replace_tables};

mod address_sets;
mod command;
mod conditions;
mod esp;
pub mod flows;
mod foreign;
mod foreign_rules;
pub mod gateway;
mod gateway_rules;
mod legacy;
mod legacy_size;
mod listed;
mod nft;
mod own;
mod owned_rules;
mod published_rules;
mod table;
mod uplink_rules;

#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    #[error(transparent)]
    Nftables(#[from] NftablesError),
    /// The `nft` command is not installed. Encrypted networks stay closed without it.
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
    /// The rules that were read back differ from the rules that were just installed.
    #[error("the firewall rules differ from the rules that were just installed: {0}")]
    NotApplied(String),
}

/// An nftables counter. The byte count includes the IP header.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PacketCounter {
    pub packets: u64,
    pub bytes: u64,
}

/// The named counters of table `inet overlay`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FirewallCounters {
    /// Dropped packets that local processes sent to the overlay's VXLAN port.
    pub local_injection: PacketCounter,
    /// Dropped packets that reached the IP stack from an overlay device, whose BPF program should
    /// have consumed them.
    pub stray: PacketCounter,
    /// Dropped packets that were about to leave the host unencrypted. `None` if this rule is not
    /// installed because the XFRM block policies are sufficient.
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

/// The state of one kind of accept rule in a foreign chain. Indices refer to the chain's full rule
/// list.
#[derive(Debug, Clone, PartialEq, Eq)]
struct AcceptRuleState {
    /// Whether the rule is installed exactly once and at the correct position.
    in_place: bool,
    /// The indices of the installed copies.
    installed: Vec<usize>,
    /// The index at which the rule belongs, or `None` if the chain does not need the rule.
    position: Option<usize>,
    /// The nftables handle of each rule of the chain.
    handles: Vec<Option<u64>>,
}

/// The parts of the nftables ruleset that are relevant to the overlay, as listed by `nft`.
#[derive(Debug)]
struct RulesetSnapshot {
    /// The writable foreign base chains that overlay traffic traverses.
    foreign: BTreeSet<ForeignChain>,
    /// The foreign base chains that overlay traffic traverses, but that only their table's owner
    /// process can change.
    read_only: BTreeSet<ForeignChain>,
    /// The chains in `foreign` and `read_only` whose table is disabled by the `dormant` flag.
    dormant: BTreeSet<ForeignChain>,
    /// Cached rules of the chains in `foreign`, and of any further chains that were listed on
    /// demand.
    rules: Mutex<Tables>,
    /// Tables with the `owner` flag that may drop overlay traffic. The agent cannot change them.
    owned: BTreeSet<OwnedTable>,
}

impl RulesetSnapshot {
    /// Lists the ruleset with one concurrent `nft` process per table or chain. A single process
    /// cannot do this: given several commands, nft 1.0.6 lists only the table named in the last
    /// one.
    async fn read() -> Result<Self, FirewallError> {
        let chains = nft::list_chains().await?;
        let mut traversed = foreign::filter_chains(&chains);
        let mut owned = BTreeSet::new();
        let (mut read_only, mut dormant) = (BTreeSet::new(), BTreeSet::new());
        for (family, name) in foreign::tables_with_flags(&chains) {
            let table = nft::show_table(&family, &name).await?;
            let inside = |chain: &ForeignChain| {
                chain.table == name && nft::family_name(chain.family) == Some(family.as_str())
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
        }))
        .await;
        let mut rules = Tables::new();
        for (name, chain) in foreign? {
            let table = rules.entry((name.family, name.table)).or_default();
            table.chains.insert(name.chain, chain);
        }
        Ok(Self {
            foreign: traversed,
            read_only,
            dormant,
            rules: Mutex::new(rules),
            owned,
        })
    }
}

/// A cached view of one network namespace's firewall. Use it only from threads in that namespace.
///
/// `nft` runs again only when the ruleset's generation has changed, because running it costs more
/// than the rest of a kernel scan.
#[derive(Debug, Default)]
pub struct FirewallView {
    own: OwnTables,
    foreign: Mutex<Option<(u32, Arc<RulesetSnapshot>)>>,
}

impl FirewallView {
    async fn generation(&self) -> Option<u32> {
        let generation = self.own.nftables.run(NftablesSocket::generation).await;
        generation.ok().map(|it| it.0)
    }

    async fn snapshot(&self) -> Result<Arc<RulesetSnapshot>, FirewallError> {
        let generation = self.generation().await;
        let cached = self.cache().clone();
        if let Some((cached_generation, snapshot)) = cached
            && Some(cached_generation) == generation
        {
            return Ok(snapshot);
        }
        let snapshot = Arc::new(RulesetSnapshot::read().await?);
        // Cache the snapshot only if the ruleset did not change between the `nft` invocations.
        let current = self.generation().await;
        let unchanged = generation.filter(|_| current == generation);
        *self.cache() = unchanged.map(|generation| (generation, snapshot.clone()));
        Ok(snapshot)
    }

    fn cache(&self) -> std::sync::MutexGuard<'_, Option<(u32, Arc<RulesetSnapshot>)>> {
        self.foreign.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the overlay's installed firewall state, or `None` if no part of it is installed.
    pub async fn observe(&self) -> Result<Option<Firewall>, FirewallError> {
        let snapshot = self.snapshot().await?;
        let accepts = read_accept_rules(&snapshot, &BTreeSet::new()).await?;
        Ok(observed_firewall(&*self.own.snapshot().await?, &accepts))
    }

    /// Returns the state of the table `inet overlay_flows`, or `None` if it does not exist.
    pub async fn flow_table(&self) -> Result<Option<FlowTable>, FirewallError> {
        Ok(self.own.snapshot().await?.flow_table())
    }

    /// Returns the writable foreign chains that overlay traffic traverses, in both nftables and
    /// legacy iptables.
    pub async fn foreign_chains(&self) -> Result<BTreeSet<ForeignChain>, FirewallError> {
        writable_chains(&*self.snapshot().await?)
    }

    pub(super) async fn foreign_rules(&self) -> Result<ForeignRules, FirewallError> {
        ForeignRules::list(self.snapshot().await?).await
    }

    /// Returns the tables that may drop overlay traffic and that only their owner process can
    /// change.
    pub async fn owned_tables(&self) -> Result<BTreeSet<OwnedTable>, FirewallError> {
        Ok(self.snapshot().await?.owned.clone())
    }

    /// Returns whether the kernel has nftables, and this process may use it.
    pub async fn is_nft_available(&self) -> bool {
        self.own.nftables.is_available().await
    }

    /// Updates the firewall to match `desired`.
    ///
    /// The overlay's table changes in one transaction, so its drop rules are never absent. The
    /// table stays installed even if adding an accept rule fails.
    pub async fn apply(&self, desired: &Firewall) -> Result<(), FirewallError> {
        self.own.install_firewall(Some(desired)).await?;
        self.sync_accept_rules(&desired.accepts).await
    }

    /// Removes the overlay's tables and its accept rules in foreign chains. Succeeds if they do not
    /// exist.
    pub async fn remove(&self) -> Result<(), FirewallError> {
        self.own.install_firewall(None).await?;
        self.sync_accept_rules(&BTreeSet::new()).await
    }

    /// Updates the accept rules so that exactly the chains in `desired` have them.
    async fn sync_accept_rules(
        &self,
        desired: &BTreeSet<ForeignChain>,
    ) -> Result<(), FirewallError> {
        let found = read_accept_rules(&self.snapshot().await?, desired).await?;
        let result = apply_accepts_per_chain(accept_commands(desired, &found)).await;
        result.and(legacy::sync_accept_rules(desired, &found).await)
    }
}

fn writable_chains(snapshot: &RulesetSnapshot) -> Result<BTreeSet<ForeignChain>, FirewallError> {
    let mut chains = legacy::chains()?;
    chains.extend(snapshot.foreign.iter().cloned());
    Ok(chains)
}

/// Combines the overlay's tables and accept rules into the observed state. Returns `None` if none
/// of them is installed.
fn observed_firewall(
    own: &OwnSnapshot,
    accepts: &BTreeMap<ForeignChain, AcceptRuleState>,
) -> Option<Firewall> {
    let installed = accepts
        .keys()
        .filter(|it| !accepts[it].installed.is_empty());
    let (in_force, displaced): (BTreeSet<_>, BTreeSet<_>) =
        installed.cloned().partition(|it| accepts[it].in_place);
    let tables = own.firewall().or_else(|| {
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

/// Returns the state of the overlay's firewall and flowtable. Both are `None` on a host without
/// nftables.
pub(super) async fn observe(
    view: &FirewallView,
    features: Option<KernelFeatures>,
) -> Result<(Option<Firewall>, Option<FlowTable>), FirewallError> {
    if !has_nft(view, features).await {
        return Ok((None, None));
    }
    Ok((view.observe().await?, view.flow_table().await?))
}

async fn has_nft(view: &FirewallView, features: Option<KernelFeatures>) -> bool {
    match features {
        Some(features) => features.nft,
        None => view.is_nft_available().await,
    }
}

/// Calls [`FirewallView::apply`] without keeping a cache.
pub async fn apply(desired: &Firewall) -> Result<(), FirewallError> {
    FirewallView::default().apply(desired).await
}

/// Calls [`FirewallView::remove`] without keeping a cache.
pub async fn remove() -> Result<(), FirewallError> {
    FirewallView::default().remove().await
}

/// Calls [`FirewallView::is_nft_available`] without keeping a socket.
pub async fn is_nft_available() -> bool {
    Nftables::default().is_available().await
}

/// Returns, for each nftables chain, the commands that leave accept rules in exactly the chains of
/// `desired`.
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

/// Updates each chain in a separate transaction. Continues after a failure, and returns the first
/// error.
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
            // The chain was deleted in the meantime, for example by a firewall reload, so it needs
            // no accept rule.
            Err(FirewallError::CommandFailed { stderr, .. })
                if nft::is_not_found_error(&stderr) => {}
            applied => result = result.and(applied),
        }
    }
    result
}

/// Installs the table `inet overlay_flows` with its flowtable, replacing any table of that name.
pub async fn set_flow_table() -> Result<(), FirewallError> {
    replace_flow_table(Some(REENTRY_DEVICE)).await
}

/// Tests whether the kernel supports the flowtable, by installing it on the loopback device. The
/// calling thread must be in a temporary network namespace.
pub async fn probe_flow_table() -> Result<(), FirewallError> {
    replace_flow_table(Some("lo")).await
}

/// Removes the table `inet overlay_flows`. Succeeds if it does not exist.
pub async fn remove_flow_table() -> Result<(), FirewallError> {
    replace_flow_table(None).await
}

/// Replaces the whole table, which also discards the flows that altered rules may have cached.
async fn replace_flow_table(device: Option<&str>) -> Result<(), FirewallError> {
    let batch = replace_tables(&[(flows::NAME, device.map(flows::contents))]);
    Ok(Nftables::default().commit(batch).await?)
}

/// Returns the drop counters of `inet overlay`, or `None` if the table does not exist.
pub async fn counters() -> Result<Option<FirewallCounters>, FirewallError> {
    let query = Query::objects(&TableId::new(Family::INET, table::NAME));
    let nftables = Nftables::default();
    let objects = nftables.run(move |socket| socket.list(&query)).await?;
    Ok(table::parse_counters(&objects))
}

/// Returns the state of each accept rule that is installed or in `desired`.
async fn read_accept_rules(
    snapshot: &Arc<RulesetSnapshot>,
    desired: &BTreeSet<ForeignChain>,
) -> Result<BTreeMap<ForeignChain, AcceptRuleState>, FirewallError> {
    let mut rules = ForeignRules::list(snapshot.clone()).await?;
    Ok(rules.accepts(desired).await)
}
