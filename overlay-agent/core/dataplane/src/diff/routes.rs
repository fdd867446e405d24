//! Orders the steps for routes, so that selected traffic leaves by no other way between two steps.

use super::Diff;
use crate::{objects::ObjectTable as _, step::Step};

impl Diff<'_> {
    /// Must precede the changes of the gateway table, and of the rules that select a route's table.
    pub(super) fn prepare_routes(&mut self) {
        let mut rules = (self.desired.mark_rules).entries_to_set(&self.current.mark_rules);
        rules.retain(|(rule, ())| rule.selects_route_table());
        self.set_all(Step::MarkRule, rules);
        self.set(Step::ClosedTable, |it| &it.closed_tables);
        // The new table no longer selects a departing endpoint, which would then have ordinary egress.
        if (self.current.gateway_table.as_ref()).is_some_and(|it| !it.routes.is_empty()) {
            self.remove_bridge_ports();
            self.remove(Step::LocalPort, |it| &it.maps.local_ports);
        }
    }

    /// The mark rules go last, because the agent reads only the tables that they select.
    pub(super) fn remove_route_tables(&mut self) {
        self.remove(Step::ClosedTable, |it| &it.closed_tables);
        self.remove(Step::MarkRule, |it| &it.mark_rules);
    }
}
