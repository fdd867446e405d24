//! Decides which nftables tables the overlay may overwrite, and builds the transactions that do so.

use overlay_dataplane::objects::REENTRY_DEVICE;
use overlay_nftables::{Batch, Family, TableContents, TableId};
use overlay_primitives::ownership::{Owned, Ownership};

use super::{esp, exit, flows, gateway, gateway_rules, subnets, table};
use crate::nftables::{NftablesError, TableSnapshot};

/// A table's name and contents. `None` means that the overlay must not have the table.
pub(super) type DesiredTable = (&'static str, Option<TableContents>);

/// The name of a table of the family `inet`.
pub(super) struct TableName<'a>(pub(super) &'a str);

impl Ownership for TableName<'_> {
    /// The contents of the table with this name, if it exists.
    type Evidence<'a> = Option<&'a TableContents>;

    /// Each table is marked by objects that it has had in every release, and that survive both
    /// `nft flush table` and a saved ruleset. An empty table holds nothing of other software.
    fn is_ours(&self, installed: Option<&TableContents>) -> bool {
        let Some(found) = installed.filter(|it| **it != TableContents::default()) else {
            return true;
        };
        match self.0 {
            table::NAME => {
                found.counters.contains(table::LOCAL_INJECTION) || table::VTEPS.are_in(found)
            }
            esp::NAME => esp::PEERS.are_in(found),
            flows::NAME => {
                let mut flowtables = found.flowtables.iter();
                (found.rules()).any(|it| it.comment.as_deref() == Some(flows::ZONE_COMMENT))
                    || flowtables.any(|it| {
                        it.devices == [REENTRY_DEVICE] || it.name == flows::LOOPBACK_FLOWS
                    })
            }
            gateway::NAME => found.chain(gateway_rules::FROM_ENDPOINTS).is_some(),
            subnets::NAME => found.chain(subnets::DIVERTED).is_some(),
            exit::NAME => found.chain(exit::TRANSLATE).is_some(),
            _ => false,
        }
    }
}

/// The changes from a snapshot to the desired tables.
pub(super) struct TableChanges<'a> {
    snapshot: &'a TableSnapshot,
    tables: Vec<(Owned<TableName<'static>>, Option<&'a TableContents>)>,
}

impl<'a> TableChanges<'a> {
    /// Fails if other software has a table with the name of a desired one. If the overlay does not
    /// need that name, the table is left alone.
    pub(super) fn new(
        snapshot: &'a TableSnapshot,
        desired: &'a [DesiredTable],
    ) -> Result<Self, NftablesError> {
        let mut tables = Vec::new();
        for (name, contents) in desired {
            match Owned::check(TableName(name), snapshot.tables.get(name)) {
                Ok(name) => tables.push((name, contents.as_ref())),
                Err(_) if contents.is_none() => {}
                Err(_) => return Err(NftablesError::ForeignTable(name)),
            }
        }
        Ok(Self { snapshot, tables })
    }

    /// Returns the smallest transaction. It is valid only for the snapshot's generation.
    pub(super) fn update(&self) -> Batch {
        let mut batch = Batch::default();
        batch.require_generation(self.snapshot.generation);
        for (name, contents) in &self.tables {
            let id = TableId::new(Family::INET, name.0);
            match (self.snapshot.tables.get(name.0), contents) {
                (Some(installed), Some(contents)) => contents.update(&id, installed, &mut batch),
                (None, Some(contents)) => contents.replace(&id, &mut batch),
                (Some(_), None) => batch.delete_table(&id),
                (None, None) => {}
            }
        }
        batch
    }

    /// Returns a transaction that replaces the whole tables, and that other transactions cannot
    /// overtake.
    pub(super) fn replace(&self) -> Batch {
        let mut batch = Batch::default();
        for (name, contents) in &self.tables {
            let id = TableId::new(Family::INET, name.0);
            match contents {
                Some(contents) => contents.replace(&id, &mut batch),
                None => batch.destroy_table(&id),
            }
        }
        batch
    }

    /// Describes the snapshot's first deviation from the desired tables.
    pub(super) fn difference(&self) -> Option<String> {
        self.tables.iter().find_map(|(name, contents)| {
            let difference = match (self.snapshot.tables.get(name.0), contents) {
                (Some(installed), Some(contents)) => installed.difference(contents)?,
                (None, Some(_)) => "is missing".to_owned(),
                (Some(_), None) => "still exists".to_owned(),
                (None, None) => return None,
            };
            Some(format!("the nftables table inet {} {difference}", name.0))
        })
    }
}
