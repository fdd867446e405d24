//! Follows whether any table of legacy iptables has a rule that
//! [copies packets](crate::packet_copies).
//!
//! The tables are read from the kernel, so the iptables programs need not be installed. They are read
//! only if the kernel has the targets of such rules, which most hosts never load.

use std::{collections::BTreeMap, fs, io};

use overlay_dataplane::objects::ChainFamily;
use overlay_nftables::{COPYING_TARGETS, Family, has_copying_entry};

use super::legacy_size::{self, FAMILIES, TableSize};
use crate::packet_copies::CopySource;

/// A table with more bytes than this is read again only when its size changes.
const LARGE_TABLE_BYTES: usize = 1 << 20;

type TableKey = (ChainFamily, String);
type Sizes = BTreeMap<TableKey, TableSize>;

#[derive(Debug, Default)]
pub(super) struct CopyingTables {
    /// The result of [`candidates`] in the last search.
    searched: Option<Sizes>,
    /// The large tables that had no copying rule at this size.
    harmless: Sizes,
}

impl CopyingTables {
    /// Whether the last search saw an active table, so that [`Self::has_changed`] must be polled.
    pub(super) const fn needs_polling(&self) -> bool {
        self.searched.is_some()
    }

    pub(super) fn has_changed(&self) -> bool {
        self.needs_polling() && candidates().ok().flatten() != self.searched
    }

    pub(super) fn find(&mut self) -> Option<CopySource> {
        self.search().unwrap_or_else(|error| {
            tracing::debug!(%error, "failed to search the legacy iptables rules for copying rules");
            Some(CopySource::Unreadable("legacy iptables rules"))
        })
    }

    fn search(&mut self) -> io::Result<Option<CopySource>> {
        self.searched = None;
        self.searched = candidates()?;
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

/// Returns the tables that can have a copying rule, or `None` if no table is active.
fn candidates() -> io::Result<Option<Sizes>> {
    let mut found = None;
    for (family, path) in FAMILIES {
        let names = match fs::read_to_string(path) {
            // The kernel has no legacy iptables support.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            names => names?,
        };
        if names.is_empty() {
            continue;
        }
        let sizes = found.get_or_insert_with(Sizes::new);
        let targets = fs::read_to_string(path.replace("_names", "_targets"))?;
        if !targets.lines().any(|it| COPYING_TARGETS.contains(&it)) {
            continue;
        }
        for name in names.lines() {
            let size = legacy_size::try_table_size(family, name)?;
            sizes.insert((family, name.to_owned()), size);
        }
    }
    Ok(found)
}
