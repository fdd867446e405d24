//! Knows the base chains of other software without listing all chains after each change.
//!
//! The kernel cannot list only base chains, or only the chains of one table. A full list takes time
//! quadratic in the number of chains (`nf_tables_dump_chains`, net/netfilter/nf_tables_api.c). It is
//! therefore read once, and again only after notifications were lost.

use std::collections::BTreeSet;

use overlay_dataplane::objects::AcceptedTraffic;
use overlay_nftables::{Chain, Family, Hook, Query, TableId};

use crate::{
    nftables::{NftablesError, NftablesSocket},
    own::is_own_table,
};

const FAMILIES: [Family; 3] = [Family::INET, Family::IPV4, Family::IPV6];
/// Maximum number of consecutive dumps of one family while other programs change the ruleset.
const MAX_DUMPS: usize = 3;

/// Returns the tunnel traffic that a chain can drop.
fn filtered_traffic(table: &TableId, chain: &Chain) -> Option<AcceptedTraffic> {
    // nat chains do not see untracked packets.
    let base = chain.base.as_ref().filter(|base| base.kind == "filter")?;
    match base.hook {
        _ if !FAMILIES.contains(&table.family) || is_own_table(table.family, &table.name) => None,
        Hook::PREROUTING | Hook::FORWARD => Some(AcceptedTraffic::Reentered),
        Hook::INPUT => Some(AcceptedTraffic::Esp),
        _ => None,
    }
}

fn is_foreign_nat(table: &TableId, chain: &Chain) -> bool {
    chain.base.as_ref().is_some_and(|base| base.kind == "nat")
        && !is_own_table(table.family, &table.name)
}

#[derive(Debug, Default)]
pub(super) struct BaseChains {
    /// The table and name of each known base chain. It may have been deleted or renamed since.
    candidates: BTreeSet<(TableId, String)>,
    /// Like `candidates`, for NAT chains.
    nat_candidates: BTreeSet<(TableId, String)>,
    is_complete: bool,
}

impl BaseChains {
    /// Records a new or changed chain. Returns whether tunnel traffic traverses it, or whether it is
    /// the first NAT chain.
    pub(super) fn insert(&mut self, table: TableId, chain: Chain) -> bool {
        let is_traversed = filtered_traffic(&table, &chain).is_some();
        if is_traversed {
            self.candidates.insert((table, chain.name));
        } else if is_foreign_nat(&table, &chain) {
            let is_first = self.nat_candidates.is_empty();
            self.nat_candidates.insert((table, chain.name));
            return is_first;
        }
        is_traversed
    }

    pub(super) const fn on_notifications_lost(&mut self) {
        self.is_complete = false;
    }

    /// Returns the table, name and traffic of each base chain that tunnel traffic traverses.
    pub(super) fn list(
        &mut self,
        socket: &NftablesSocket,
    ) -> Result<Vec<(TableId, String, AcceptedTraffic)>, NftablesError> {
        if !self.is_complete {
            self.dump(socket)?;
        }
        let mut found = Vec::new();
        for (table, name) in &self.candidates {
            let chain = socket.get(&Query::chain(table, name))?;
            let traffic = chain.and_then(|chain| filtered_traffic(table, &chain));
            found.extend(traffic.map(|traffic| (table.clone(), name.clone(), traffic)));
        }
        let names = found.iter().cloned().map(|(table, name, _)| (table, name));
        self.candidates = names.collect();
        Ok(found)
    }

    /// Returns whether other software has a NAT chain. [`Self::list`] must have run.
    pub(super) fn has_nat(&mut self, socket: &NftablesSocket) -> Result<bool, NftablesError> {
        while let Some((table, name)) = self.nat_candidates.first() {
            let chain = socket.get(&Query::chain(table, name))?;
            if chain.is_some_and(|it| is_foreign_nat(table, &it)) {
                return Ok(true);
            }
            self.nat_candidates.pop_first();
        }
        Ok(false)
    }

    /// A dump skips a few chains if earlier chains are deleted while it runs. Waiting for an
    /// undisturbed dump could take for ever beside kube-proxy, so the disturbed ones are combined.
    fn dump(&mut self, socket: &NftablesSocket) -> Result<(), NftablesError> {
        tracing::debug!("listing all nftables chains");
        for family in FAMILIES {
            for _ in 0..MAX_DUMPS {
                let is_consistent = socket.visit(&Query::chains(family), |(table, chain)| {
                    self.insert(table, chain);
                })?;
                if is_consistent {
                    break;
                }
            }
        }
        self.is_complete = true;
        Ok(())
    }
}
