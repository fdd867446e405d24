//! Reads and installs whole tables of the family `inet`.

use std::collections::BTreeMap;

use overlay_protocols::nftables::{Batch, Family, Generation, Query, Set, TableContents, TableId};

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
    /// Reads the tables with these names, and nothing else except the headers of `inet` chains.
    pub fn read(socket: &NftablesSocket, names: &[&'static str]) -> Result<Self, NftablesError> {
        let mut snapshot = Self::read_once(socket, names)?;
        for _ in 1..MAX_ATTEMPTS {
            if socket.generation()? == snapshot.generation {
                break;
            }
            // The transaction may have changed these tables between two queries. If it changed only
            // other tables, a second read has the same result.
            let previous = std::mem::replace(&mut snapshot, Self::read_once(socket, names)?);
            if previous.tables == snapshot.tables {
                break;
            }
        }
        Ok(snapshot)
    }

    fn read_once(socket: &NftablesSocket, names: &[&'static str]) -> Result<Self, NftablesError> {
        let generation = socket.generation()?;
        let chains = socket.list_matching(&Query::chains(Family::INET), |(table, _)| {
            names.contains(&table.name.as_str())
        })?;
        let mut tables = BTreeMap::new();
        for name in names {
            let id = TableId::new(Family::INET, name);
            let Some(table) = socket.get(&Query::table(&id))? else {
                continue;
            };
            let chains = chains.iter().filter(|(table, _)| *table == id);
            let objects = socket.list(&Query::objects(&id))?;
            let mut contents = TableContents {
                flags: table.flags,
                chains: chains
                    .map(|(_, chain)| (chain.clone(), Vec::new()))
                    .collect(),
                sets: BTreeMap::new(),
                counters: objects.into_iter().map(|object| object.name).collect(),
                flowtables: socket.list(&Query::flowtables(&id))?,
            };
            for set in socket.list_despite_changes(&Query::sets(&id))? {
                let elements = socket.elements(&id, &set.name)?;
                contents.add_set(Set { elements, ..set });
            }
            for rule in socket.list_despite_changes(&Query::rules(&id, None))? {
                contents.add_decoded_rule(rule);
            }
            tables.insert(*name, contents);
        }
        Ok(Self { generation, tables })
    }

    /// Returns the smallest transaction that installs `desired`. It is valid only for this
    /// snapshot's generation.
    pub fn update(&self, desired: &[DesiredTable]) -> Batch {
        let mut batch = Batch::default();
        batch.require_generation(self.generation);
        for (name, contents) in desired {
            let id = TableId::new(Family::INET, name);
            match (self.tables.get(name), contents) {
                (Some(installed), Some(contents)) => contents.update(&id, installed, &mut batch),
                (None, Some(contents)) => contents.replace(&id, &mut batch),
                (Some(_), None) => batch.delete_table(&id),
                (None, None) => {}
            }
        }
        batch
    }

    /// Describes the first deviation from `desired`.
    pub fn difference(&self, desired: &[DesiredTable]) -> Option<String> {
        desired.iter().find_map(|(name, contents)| {
            let difference = match (self.tables.get(name), contents) {
                (Some(installed), Some(contents)) => installed.difference(contents)?,
                (None, Some(_)) => "is missing".to_owned(),
                (Some(_), None) => "still exists".to_owned(),
                (None, None) => return None,
            };
            Some(format!("the nftables table inet {name} {difference}"))
        })
    }
}

/// A table's name and contents. `None` means that the table must not exist.
pub type DesiredTable = (&'static str, Option<TableContents>);

/// Returns a transaction that installs `desired` whatever the tables contain now.
pub fn replace_tables(desired: &[DesiredTable]) -> Batch {
    let mut batch = Batch::default();
    for (name, contents) in desired {
        let id = TableId::new(Family::INET, name);
        match contents {
            Some(contents) => contents.replace(&id, &mut batch),
            None => batch.destroy_table(&id),
        }
    }
    batch
}
