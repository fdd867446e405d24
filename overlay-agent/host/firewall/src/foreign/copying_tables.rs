//! Follows whether any table of legacy iptables has a rule that
//! [copies packets](crate::packet_copies).
//!
//! The tables are read from the kernel, so the iptables programs need not be installed. They are read
//! only if the kernel has the targets of such rules, which most hosts never load.

use std::{collections::BTreeMap, fs, io};

use overlay_dataplane::objects::ChainFamily;
use overlay_nftables::{COPYING_TARGETS, Family, has_copying_entry};

use super::{
    legacy_names::{ActiveTables, active_tables},
    legacy_size::{self, FAMILIES, TableSize},
};
use crate::packet_copies::CopySource;

/// A table with more bytes than this is read again only when its size changes.
const LARGE_TABLE_BYTES: usize = 1 << 20;

type TableKey = (ChainFamily, String);
type Sizes = BTreeMap<TableKey, TableSize>;

#[derive(Debug, Default)]
pub(super) struct CopyingTables {
    /// The result of [`candidates`] in the last search. `None` before the first one, and after a failure.
    searched: Option<Sizes>,
    /// The large tables that had no copying rule at this size.
    harmless: Sizes,
}

impl CopyingTables {
    pub(super) fn has_changed(&self, active: &ActiveTables) -> bool {
        self.searched.is_some() && candidates(active).ok() != self.searched
    }

    pub(super) fn find(&mut self) -> Option<CopySource> {
        self.search().unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to search the legacy iptables rules for copying rules");
            Some(CopySource::Unreadable("legacy iptables rules"))
        })
    }

    fn search(&mut self) -> io::Result<Option<CopySource>> {
        self.searched = None;
        self.searched = Some(candidates(&active_tables().map_err(io::Error::other)?)?);
        for (key @ (family, name), size) in self.searched.iter().flatten() {
            if self.harmless.get(key) == Some(size) {
                continue;
            }
            let (format, program) = match family {
                ChainFamily::LegacyIp6 => (Family::IPV6, "ip6tables-legacy"),
                _ => (Family::IPV4, "iptables-legacy"),
            };
            let entries = legacy_size::table_entries(*family, name)?;
            if has_copying_entry(format, &entries).map_err(io::Error::other)? {
                self.harmless.remove(key);
                return Ok(Some(CopySource::Rule(format!("{program} table {name}"))));
            }
            if entries.len() > LARGE_TABLE_BYTES {
                self.harmless.insert(key.clone(), *size);
            }
        }
        Ok(None)
    }
}

/// Returns the tables that can have a copying rule.
fn candidates(active: &ActiveTables) -> io::Result<Sizes> {
    let mut sizes = Sizes::new();
    for ((family, path), names) in FAMILIES.into_iter().zip(active) {
        if names.is_empty() {
            continue;
        }
        let targets = fs::read_to_string(path.replace("_names", "_targets"))?;
        if !targets.lines().any(|it| COPYING_TARGETS.contains(&it)) {
            continue;
        }
        for name in names.lines() {
            let size = legacy_size::try_table_size(family, name)?;
            sizes.insert((family, name.to_owned()), size);
        }
    }
    Ok(sizes)
}
