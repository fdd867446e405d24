//! Notices that a legacy iptables table has become active, for which the kernel sends no
//! notification.

use std::{fs::File, os::unix::fs::FileExt as _};

use super::legacy_size::FAMILIES;

/// Room for the names of all five tables.
const NAMES_LEN: usize = 64;

/// The list of active tables of each IP family.
#[derive(Debug, Default)]
pub(super) struct TableNames([(Option<File>, Vec<u8>); FAMILIES.len()]);

impl TableNames {
    /// Returns whether a list has changed since the previous call.
    pub(super) fn have_changed(&mut self) -> bool {
        let mut has_changed = false;
        for ((_, path), (file, known)) in FAMILIES.iter().zip(&mut self.0) {
            // A list exists only while its kernel module is loaded.
            let (open, mut names) = (
                file.take().or_else(|| File::open(path).ok()),
                [0; NAMES_LEN],
            );
            let len = open.as_ref().and_then(|it| it.read_at(&mut names, 0).ok());
            *file = len.and(open);
            let names = &names[..len.unwrap_or(0)];
            if known != names {
                (*known, has_changed) = (names.to_vec(), true);
            }
        }
        has_changed
    }
}
