//! Reads other software's nftables chains when an evaluation needs them, and keeps them until they
//! change.

use std::collections::{BTreeMap, BTreeSet};

use overlay_dataplane::{
    firewall::{Chain, Table, UnlistedChain},
    objects::AcceptedTraffic,
};
use overlay_nftables::{
    DataType, Notification, Query, Rule, Set, Subject, TableId,
    listing::nftables::{self, MarkSyntax, Resolver},
};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netdevice, socket_with};

use crate::nftables::{NftablesError, NftablesSocket};

/// Maximum number of chains that are read on demand from one table. Treating further chains as
/// empty is safe, because that never moves an accept rule ahead of a drop rule.
const MAX_CHAINS: usize = 128;

#[derive(Debug, Default)]
struct CachedTable {
    table: Table,
    /// Whether all chains were read together, with the named sets that they use.
    is_whole: bool,
    /// The form in which each chain's accept rules must test the mark.
    syntaxes: BTreeMap<String, MarkSyntax>,
    /// The accept rules that have the other form, each with its chain.
    outdated: BTreeSet<(String, AcceptedTraffic)>,
}

#[derive(Debug)]
pub(super) struct RuleCache {
    tables: BTreeMap<TableId, CachedTable>,
    /// Whether the kernel may support [`MarkSyntax::Xtables`].
    pub(super) has_xtables: bool,
}

impl RuleCache {
    pub(super) const fn new() -> Self {
        Self {
            tables: BTreeMap::new(),
            has_xtables: true,
        }
    }

    pub(super) fn clear(&mut self) {
        self.tables.clear();
    }

    pub(super) fn remove(&mut self, table: &TableId) {
        self.tables.remove(table);
    }

    /// Discards the table if the change affects a part of it that was read. Returns whether it does.
    pub(super) fn on_change(&mut self, change: &Notification<'_>) -> bool {
        let is_affected = |id: &TableId, cached: &CachedTable| {
            id.family == change.family
                && id.name == change.table
                && match &change.subject {
                    _ if cached.is_whole => true,
                    Subject::Table => true,
                    Subject::BaseChain(chain) => cached.table.chains.contains_key(&chain.name),
                    Subject::Chain(name) => cached.table.chains.contains_key(&**name),
                    Subject::Other => false,
                }
        };
        let before = self.tables.len();
        self.tables.retain(|id, cached| !is_affected(id, cached));
        self.tables.len() < before
    }

    /// Runs `decision` on a table. Whenever it needs an unlisted chain, reads that chain and retries.
    pub(super) fn evaluate<T>(
        &mut self,
        socket: &NftablesSocket,
        id: &TableId,
        decision: impl Fn(&Table) -> Result<T, UnlistedChain>,
    ) -> Result<T, NftablesError> {
        let cached = self.tables.entry(id.clone()).or_default();
        // The loop terminates, because each round adds a chain and the table counts as complete at
        // `MAX_CHAINS`.
        loop {
            let name = match decision(&cached.table) {
                Ok(decided) => return Ok(decided),
                Err(UnlistedChain(name)) => name,
            };
            // A change to this chain during the dump is followed by a notification.
            let rules = socket.list_despite_changes(&Query::rules(id, Some(&name)))?;
            let chain = translate(socket, id, &name, &rules, false)?;
            let syntax = match self.has_xtables {
                true => MarkSyntax::for_chain(id, &name, &rules),
                false => MarkSyntax::Native,
            };
            let outdated = rules.iter().filter(|rule| syntax.outdates(rule));
            let handles: BTreeSet<_> = outdated.map(|rule| Some(rule.handle)).collect();
            let outdated = chain.rules.iter().filter(|it| handles.contains(&it.handle));
            let outdated = outdated.filter_map(|rule| Some((name.clone(), rule.as_agent_rule()?)));
            cached.outdated.extend(outdated);
            cached.syntaxes.insert(name.clone(), syntax);
            cached.table.chains.insert(name, chain);
            cached.table.complete = cached.table.chains.len() >= MAX_CHAINS;
        }
    }

    /// Returns all chains of a table that have rules, and its base chains `bases`.
    pub(super) fn whole_table<'a>(
        &mut self,
        socket: &NftablesSocket,
        id: &TableId,
        bases: impl Iterator<Item = &'a str>,
    ) -> Result<&Table, NftablesError> {
        if !self.tables.get(id).is_some_and(|cached| cached.is_whole) {
            let mut chains: BTreeMap<String, Vec<Rule>> =
                bases.map(|name| (name.to_owned(), Vec::new())).collect();
            for rule in socket.list_despite_changes(&Query::rules(id, None))? {
                chains.entry(rule.chain.clone()).or_default().push(rule);
            }
            let mut cached = CachedTable::default();
            for (name, rules) in chains {
                let chain = translate(socket, id, &name, &rules, true)?;
                cached.table.chains.insert(name, chain);
            }
            (cached.is_whole, cached.table.complete) = (true, true);
            self.tables.insert(id.clone(), cached);
        }
        Ok(&self.tables[id].table)
    }

    /// Returns the form of the accept rules for a chain that has been evaluated.
    pub(super) fn syntax(&self, id: &TableId, chain: &str) -> MarkSyntax {
        let syntax = self.tables.get(id).and_then(|it| it.syntaxes.get(chain));
        syntax.copied().unwrap_or(MarkSyntax::Native)
    }

    pub(super) fn is_outdated(&self, id: &TableId, chain: &str, traffic: AcceptedTraffic) -> bool {
        let cached = self.tables.get(id);
        cached.is_some_and(|it| it.outdated.contains(&(chain.to_owned(), traffic)))
    }
}

/// Translates a chain's rules. A chain that does not exist is empty.
fn translate(
    socket: &NftablesSocket,
    table: &TableId,
    name: &str,
    rules: &[Rule],
    reads_named_sets: bool,
) -> Result<Chain, NftablesError> {
    let header = socket.get(&Query::chain(table, name))?;
    let base = header.and_then(|header| header.base);
    let mut resolver = KernelResolver::new(socket, table, reads_named_sets);
    let chain = nftables::parse(table.family, base.as_ref(), rules, &mut resolver);
    resolver.finish(chain)
}

pub(super) struct KernelResolver<'a> {
    socket: &'a NftablesSocket,
    table: &'a TableId,
    reads_named_sets: bool,
    error: Option<NftablesError>,
}

impl<'a> KernelResolver<'a> {
    pub(super) const fn new(
        socket: &'a NftablesSocket,
        table: &'a TableId,
        reads_named_sets: bool,
    ) -> Self {
        Self {
            socket,
            table,
            reads_named_sets,
            error: None,
        }
    }

    /// Returns `result`, unless a lookup has failed.
    pub(super) fn finish<T>(self, result: T) -> Result<T, NftablesError> {
        self.error.map_or(Ok(result), Err)
    }

    fn read_set(&self, name: &str) -> Result<Option<Set>, NftablesError> {
        let set = self.socket.get(&Query::set(self.table, name))?;
        // Named sets of addresses are often blocklists that are large and change all the time.
        let is_read = |set: &Set| {
            set.flags & Set::ANONYMOUS != 0
                || (self.reads_named_sets
                    && ![DataType::IPV4_ADDRESS, DataType::IPV6_ADDRESS].contains(&set.key))
        };
        let Some(set) = set.filter(is_read) else {
            return Ok(None);
        };
        let elements = self.socket.elements(self.table, name)?;
        Ok(Some(Set { elements, ..set }))
    }
}

impl Resolver for KernelResolver<'_> {
    fn set(&mut self, name: &str) -> Option<Set> {
        self.read_set(name).unwrap_or_else(|error| {
            self.error = Some(error);
            None
        })
    }

    fn interface_name(&mut self, index: u32) -> Option<String> {
        let flags = SocketFlags::CLOEXEC;
        let socket = socket_with(AddressFamily::UNIX, SocketType::DGRAM, flags, None).ok()?;
        netdevice::index_to_name(socket, index).ok()
    }
}
