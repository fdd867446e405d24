//! Reads whole tables of the family `inet`.

use std::collections::{BTreeMap, BTreeSet};

use overlay_nftables::{Chain, Family, Generation, Query, Set, TableContents, TableId};

use super::{NftablesError, NftablesSocket};

/// Maximum number of attempts to read tables that keep changing.
const MAX_ATTEMPTS: usize = 4;

/// Some tables at one moment. Tables that do not exist are left out.
#[derive(Debug)]
pub struct TableSnapshot {
    /// The generation at which reading began.
    pub generation: Generation,
    pub tables: BTreeMap<&'static str, TableContents>,
}

impl TableSnapshot {
    /// Reads the tables with these names. An `earlier` snapshot makes it cheaper to find their
    /// chains.
    pub fn read(
        socket: &NftablesSocket,
        names: &[&'static str],
        earlier: Option<&Self>,
    ) -> Result<Self, NftablesError> {
        let mut snapshot = Self::read_once(socket, names, earlier)?;
        for _ in 1..MAX_ATTEMPTS {
            if socket.generation()? == snapshot.generation {
                break;
            }
            // The transaction may have changed these tables between two queries. If it changed only
            // other tables, a second read has the same result.
            let next = Self::read_once(socket, names, Some(&snapshot))?;
            let previous = std::mem::replace(&mut snapshot, next);
            if previous.tables == snapshot.tables {
                break;
            }
        }
        Ok(snapshot)
    }

    fn read_once(
        socket: &NftablesSocket,
        names: &[&'static str],
        earlier: Option<&Self>,
    ) -> Result<Self, NftablesError> {
        let generation = socket.generation()?;
        let mut tables = BTreeMap::new();
        for name in names {
            let id = TableId::new(Family::INET, name);
            let Some(table) = socket.get(&Query::table(&id))? else {
                continue;
            };
            let objects = socket.list(&Query::objects(&id))?;
            let flowtables = socket.list(&Query::flowtables(&id))?;
            let sets = socket.list_despite_changes(&Query::sets(&id))?;
            let rules = socket.list_despite_changes(&Query::rules(&id, None))?;
            // The kernel's count leaves out anonymous sets.
            let named_sets = sets.iter().filter(|set| set.flags & Set::ANONYMOUS == 0);
            let others = objects.len() + flowtables.len() + named_sets.count();
            let count = (table.object_count as usize).checked_sub(others);
            let known = earlier.and_then(|it| it.tables.get(name)).into_iter();
            let known = known.flat_map(|it| &it.chains).map(|it| it.0.name.as_str());
            let likely = known.chain(rules.iter().map(|rule| rule.chain.as_str()));
            let chains = read_chains(socket, &id, likely.collect(), count)?.into_iter();
            let mut contents = TableContents {
                flags: table.flags,
                chains: chains.map(|chain| (chain, Vec::new())).collect(),
                sets: BTreeMap::new(),
                counters: objects.into_iter().map(|object| object.name).collect(),
                flowtables,
            };
            for set in sets {
                // The elements of a dynamic set are a result of traffic, like the values of counters.
                let elements = match set.is_dynamic() {
                    true => BTreeSet::new(),
                    false => socket.elements(&id, &set.name)?,
                };
                contents.add_set(Set { elements, ..set });
            }
            for rule in rules {
                contents.add_decoded_rule(rule);
            }
            tables.insert(*name, contents);
        }
        Ok(Self { generation, tables })
    }
}

/// Returns the chains of a table that has `count` of them, sorted by name.
///
/// The kernel can list only the chains of a whole family, of which other software may have tens of
/// thousands. That list is needed only if the `likely` names do not account for all chains.
fn read_chains(
    socket: &NftablesSocket,
    table: &TableId,
    likely: BTreeSet<&str>,
    count: Option<usize>,
) -> Result<Vec<Chain>, NftablesError> {
    let mut chains = Vec::new();
    for name in likely {
        chains.extend(socket.get(&Query::chain(table, name))?);
    }
    if Some(chains.len()) != count {
        tracing::debug!("listing all nftables chains to find those of table {table}");
        let listed = socket.list_matching(&Query::chains(table.family), |it| it.0 == *table)?;
        chains = listed.into_iter().map(|(_, chain)| chain).collect();
        chains.sort_by(|one, other| one.name.cmp(&other.name));
    }
    Ok(chains)
}
