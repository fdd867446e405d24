//! Policy routing on the host: rules that select a routing table by packet mark, and the routes in
//! the agent's own tables. Unmarked packets are not affected.

use std::{fmt, net::IpAddr};

use ipnet::IpNet;
use overlay_primitives::address::family::Family;

use super::{Change, Drift, route_rules::ROUTE_TABLES};

/// The number of the host's main routing table.
pub const MAIN_TABLE: u32 = 254;

/// A routing rule (`ip rule`) for the packets whose mark equals `mark` in the bits of `mask`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MarkRule {
    pub family: Family,
    pub priority: u32,
    pub mark: u32,
    pub mask: u32,
    pub action: MarkAction,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MarkAction {
    /// Looks up `table`. The lookup ignores a route whose prefix length is at most
    /// `suppress_length`.
    Lookup {
        table: u32,
        suppress_length: Option<u32>,
    },
    Unreachable,
}

impl MarkRule {
    /// Whether the rule selects one of the [`ROUTE_TABLES`].
    pub fn selects_route_table(&self) -> bool {
        matches!(self.action, MarkAction::Lookup { table, .. } if ROUTE_TABLES.contains(&table))
    }
}

/// The destination of a route in one of the agent's tables. A [`MarkRule`] must refer to the table,
/// because the agent reads no other tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableRoute {
    pub table: u32,
    pub to: IpNet,
}

/// The next hop of a [`TableRoute`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableNextHop {
    pub device: String,
    /// The router, or `None` if the destination is on the link.
    pub via: Option<IpAddr>,
}

/// An `unreachable` default route in one of the [`ROUTE_TABLES`]. Any
/// [`TableRoute`] takes precedence. A [`MarkRule`] must refer to the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClosedTable {
    pub family: Family,
    pub table: u32,
}

impl fmt::Display for ClosedTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} route unreachable default in table {}",
            self.family, self.table
        )
    }
}

impl fmt::Display for Change<ClosedTable> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = self.value().map_or("remove", |()| "add");
        write!(f, "{verb} {}", self.key())
    }
}

impl fmt::Display for MarkRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            family,
            priority,
            mark,
            mask,
            ..
        } = self;
        write!(
            f,
            "{family} routing rule {priority} for mark {mark:#x}/{mask:#x}"
        )
    }
}

impl fmt::Display for TableRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "route {} in table {}", self.to, self.table)
    }
}

impl fmt::Display for Change<MarkRule> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = self.value().map_or("remove", |()| "add");
        write!(f, "{verb} {}", self.key())
    }
}

impl fmt::Display for Change<TableRoute, TableNextHop> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = self.value().map_or("remove", |_| "set");
        write!(f, "{verb} {}", self.key())
    }
}

pub fn rule_alarm(rule: &MarkRule, drift: Drift<'_, ()>) -> Option<String> {
    Some(format!("{rule} {drift}"))
}

pub fn closed_table_alarm(table: &ClosedTable, drift: Drift<'_, ()>) -> Option<String> {
    Some(format!("{table} {drift}"))
}

/// Returns the drift alarm for a route. A removal is not reported, because the kernel deletes a
/// route whenever its device goes down or loses its address.
pub fn route_alarm(route: &TableRoute, drift: Drift<'_, TableNextHop>) -> Option<String> {
    (!matches!(drift, Drift::Removed(_))).then(|| format!("{route} {drift}"))
}
