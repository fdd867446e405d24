//! Reads the lists of active legacy iptables tables, whose changes the kernel does not announce.
//!
//! A read waits while any program replaces a table, as kube-proxy often does.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
};

use super::legacy_size::FAMILIES;
use crate::FirewallError;

/// The names of the active tables in each of [`FAMILIES`], one per line.
pub(super) type ActiveTables = [String; FAMILIES.len()];

pub(super) fn active_tables() -> Result<ActiveTables, FirewallError> {
    let [ipv4, ipv6] = FAMILIES.map(|(_, path)| match fs::read_to_string(path) {
        // The kernel has no legacy iptables support.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        names => names.map_err(|error| FirewallError::Read { path, error }),
    });
    Ok([ipv4?, ipv6?])
}

/// Keeps the lists open, so that a poll costs one system call for each.
#[derive(Debug, Default)]
pub(super) struct OpenLists([Option<File>; FAMILIES.len()]);

impl OpenLists {
    pub(super) fn have_table(&mut self) -> bool {
        FAMILIES.iter().zip(&mut self.0).any(|((_, path), list)| {
            // A list exists only while its kernel module is loaded.
            let open = list.take().or_else(|| File::open(path).ok());
            let len = open.as_ref().and_then(|it| it.read_at(&mut [0], 0).ok());
            *list = len.and(open);
            len == Some(1)
        })
    }
}
