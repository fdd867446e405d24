//! Notices the first active legacy iptables table, for which the kernel sends no notification.

use std::{fs::File, os::unix::fs::FileExt as _};

use super::legacy_size::FAMILIES;

/// Polls the list of active tables of each IP family until one has an entry.
///
/// A read waits while any program replaces a table, which takes kube-proxy 100 ms or more. The worker
/// thread therefore takes over once a table is active.
#[derive(Debug, Default)]
pub(super) struct FirstTable {
    lists: [Option<File>; FAMILIES.len()],
    is_found: bool,
}

impl FirstTable {
    /// Returns `true` once, when a table is active.
    pub(super) fn has_appeared(&mut self) -> bool {
        if self.is_found {
            return false;
        }
        for ((_, path), list) in FAMILIES.iter().zip(&mut self.lists) {
            // A list exists only while its kernel module is loaded.
            let open = list.take().or_else(|| File::open(path).ok());
            let len = open.as_ref().and_then(|it| it.read_at(&mut [0], 0).ok());
            self.is_found |= len == Some(1);
            *list = len.and(open);
        }
        self.is_found
    }
}
