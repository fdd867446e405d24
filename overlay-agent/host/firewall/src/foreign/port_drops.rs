//! Finds the nftables rules of other software that drop a UDP port.

use std::collections::BTreeSet;

use overlay_dataplane::firewall::Verdict;
use overlay_nftables::{
    BaseChain, Family, Hook, Query, TableId,
    listing::nftables::{drops_udp_port, parse},
};
use overlay_primitives::text::visible::escape_line;

use super::rule_cache::KernelResolver;
use crate::{
    nftables::{NftablesError, NftablesSocket},
    own::is_own_table,
};

/// Describes each such rule by its handle, chain and table. Only the chains that filter the host's
/// own packets are read, which excludes kube-proxy's many NAT chains.
pub(crate) fn find(socket: &NftablesSocket, port: u16) -> Result<Vec<String>, NftablesError> {
    let mut pending = base_chains(socket)?;
    let mut seen = pending.clone();
    let mut found = Vec::new();
    while let Some((id, chain)) = pending.pop_first() {
        let rules = socket.list_despite_changes(&Query::rules(&id, Some(&chain)))?;
        let mut resolver = KernelResolver::new(socket, &id, true);
        for rule in &rules {
            if drops_udp_port(id.family, rule, port, &mut resolver) {
                let (handle, chain) = (rule.handle, escape_line(&chain));
                found.push(format!("handle {handle} in chain {chain} of table {id}"));
            }
        }
        let parsed = parse(id.family, None, &rules, &mut resolver);
        for rule in resolver.finish(parsed)?.rules {
            if let Verdict::Jump(target) | Verdict::Goto(target) = rule.verdict
                && seen.insert((id.clone(), target.clone()))
            {
                pending.insert((id.clone(), target));
            }
        }
    }
    Ok(found)
}

/// Returns the table and name of each foreign base chain that filters the host's own packets.
fn base_chains(socket: &NftablesSocket) -> Result<BTreeSet<(TableId, String)>, NftablesError> {
    let is_traversed = |base: &BaseChain| base.kind == "filter" && base.hook != Hook::FORWARD;
    let mut chains = BTreeSet::new();
    for family in [Family::INET, Family::IPV4, Family::IPV6] {
        socket.visit(&Query::chains(family), |(id, chain)| {
            if chain.base.as_ref().is_some_and(is_traversed) && !is_own_table(family, &id.name) {
                chains.insert((id, chain.name));
            }
        })?;
    }
    Ok(chains)
}
