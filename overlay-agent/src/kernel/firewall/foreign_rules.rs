//! Evaluates other software's firewall rules, listing each chain only when the evaluation needs it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, PoisonError},
};

use overlay_core::{
    dataplane::objects::{ChainFamily, ChainName, ForeignChain},
    firewall::{
        Chain, Table, UnlistedChain,
        egress::{self, EgressPath},
        placement,
    },
};
use overlay_protocols::firewall::{iptables, nftables};

use super::{
    AcceptRuleState, FirewallError, RulesetSnapshot, command, legacy, listed::Tables, nft,
};

/// Maximum number of chains listed per nftables table. Listing a chain costs one `nft` invocation.
const MAX_CHAINS: usize = 32;

/// A snapshot of the nftables and legacy iptables chains that overlay traffic traverses.
pub(in crate::kernel) struct ForeignRules {
    snapshot: Arc<RulesetSnapshot>,
    legacy_chains: BTreeSet<ForeignChain>,
    tables: Tables,
}

impl ForeignRules {
    pub(super) async fn list(snapshot: Arc<RulesetSnapshot>) -> Result<Self, FirewallError> {
        let legacy_chains = legacy::chains()?;
        let mut tables = snapshot.cached_tables().clone();
        tables.extend(legacy::list_tables(&legacy_chains).await?);
        Ok(Self {
            snapshot,
            legacy_chains,
            tables,
        })
    }

    /// Returns the base chains to which the agent can add rules.
    fn writable_chains(&self) -> BTreeSet<ForeignChain> {
        &self.legacy_chains | &self.snapshot.foreign
    }

    /// Returns the current state and correct position of each accept rule that is installed or in
    /// `desired`.
    pub(super) async fn accepts(
        &mut self,
        desired: &BTreeSet<ForeignChain>,
    ) -> BTreeMap<ForeignChain, AcceptRuleState> {
        let mut candidates = desired.clone();
        for chain in self.writable_chains() {
            candidates.extend(chain.for_gateways());
            candidates.insert(chain);
        }
        let mut accepts = BTreeMap::new();
        for chain in candidates {
            let accept = self.evaluate(&chain, |table| {
                let rules = &table.chain(&chain.chain)?.rules;
                let installed = placement::installed_indices(rules, chain.traffic);
                if installed.is_empty() && !desired.contains(&chain) {
                    return Ok(None);
                }
                Ok(Some(AcceptRuleState {
                    in_place: placement::is_in_place(table, &chain.chain, chain.traffic)?,
                    position: placement::position(table, &chain.chain, chain.traffic)?,
                    installed,
                    handles: rules.iter().map(|rule| rule.handle).collect(),
                }))
            });
            if let Some(accept) = accept.await {
                accepts.insert(chain, accept);
            }
        }
        accepts
    }

    /// Returns the chains that need an accept rule for gateway traffic.
    pub(in crate::kernel) async fn gateway_accepts(&mut self) -> BTreeSet<ForeignChain> {
        let mut needed = BTreeSet::new();
        for chain in self
            .writable_chains()
            .iter()
            .flat_map(ForeignChain::for_gateways)
        {
            let position = |table: &Table| placement::position(table, &chain.chain, chain.traffic);
            if self.evaluate(&chain, position).await.is_some() {
                needed.insert(chain);
            }
        }
        needed
    }

    /// Returns the chains that drop traffic on `path`. The flag is `true` if the chain's default
    /// policy causes the drop.
    pub(in crate::kernel) async fn blocking_chains(
        &mut self,
        path: &EgressPath,
    ) -> Vec<(ChainName, bool)> {
        let writable = self.writable_chains();
        let mut found = Vec::new();
        for base in &writable | &self.snapshot.read_only {
            // Skip kube-proxy's table: it grows with the number of services, and only drops the
            // packets of individual services.
            if !base.filters_forwarded(path.subnet.addr())
                || base.table == "kube-proxy"
                || self.snapshot.dormant.contains(&base)
            {
                continue;
            }
            let is_writable = writable.contains(&base);
            let find = |table: &Table| egress::find_drop(table, &base.chain, path, is_writable);
            if let Some(dropped) = self.evaluate(&base, find).await {
                let name = ChainName {
                    chain: dropped.chain,
                    ..base.name()
                };
                found.push((name, dropped.by_policy));
            }
        }
        found
    }

    /// Runs `decision` on the table of `base`. Whenever `decision` needs an unlisted chain, lists
    /// that chain and retries.
    async fn evaluate<T>(
        &mut self,
        base: &ForeignChain,
        decision: impl Fn(&Table) -> Result<T, UnlistedChain>,
    ) -> T {
        let key = (base.family, base.table.clone());
        let table = self.tables.entry(key.clone()).or_default();
        // The loop terminates, because each round adds a chain and the table counts as complete at
        // `MAX_CHAINS`.
        loop {
            let chain = match decision(table) {
                Ok(decided) => return decided,
                Err(UnlistedChain(chain)) => chain,
            };
            let name = ChainName {
                chain,
                ..base.name()
            };
            // Treating an unreadable chain as empty is safe, because that never moves an accept
            // rule ahead of a drop rule.
            let listed = list_chain(&name).await.unwrap_or_else(|error| {
                tracing::debug!(%error, "failed to list the nftables chain {name}");
                Chain::default()
            });
            table.chains.insert(name.chain, listed);
            table.complete = table.chains.len() >= MAX_CHAINS;
            let mut cache = self.snapshot.cached_tables();
            cache.insert(key.clone(), table.clone());
        }
    }
}

impl RulesetSnapshot {
    fn cached_tables(&self) -> std::sync::MutexGuard<'_, Tables> {
        self.rules.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Lists one nftables chain. Returns an empty chain if it has been deleted.
pub(super) async fn list_chain(name: &ChainName) -> Result<Chain, FirewallError> {
    let listing = nft::list_chain(name).await?;
    let mut chain = nftables::parse(&listing);
    if nftables::hides_iptables_matches(&listing)
        && let Some(iptables) = list_with_iptables(name).await
    {
        nftables::add_iptables_matches(&mut chain, &iptables);
    }
    Ok(chain)
}

/// Lists a chain with `iptables-nft`. Returns `None` if the program is missing or cannot print the
/// chain.
async fn list_with_iptables(name: &ChainName) -> Option<Chain> {
    let program = match name.family {
        // iptables could mistake such a chain name for an option.
        _ if !name.chain.starts_with(char::is_alphanumeric) => return None,
        ChainFamily::Ip => "iptables-nft",
        ChainFamily::Ip6 => "ip6tables-nft",
        _ => return None,
    };
    let arguments = ["-t", &name.table, "-S", &name.chain];
    let output = command::run(program, &arguments, b"").await.ok()??;
    let mut table = iptables::parse(&String::from_utf8_lossy(&output.stdout));
    table.chains.remove(&name.chain).filter(|_| output.success)
}
