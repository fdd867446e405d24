//! Reports the interfaces of other software that the overlay's firewall rules match by name.
//!
//! The rules match prefixes, so that they also cover a device that appears before its own rules. An
//! exemption would not be safe either, because the accept rules in the host's chains match `ovlg+`.

use std::collections::BTreeSet;

use overlay_primitives::diagnostic::ProblemCode;

use crate::{
    endpoint_name::{ENDPOINT_PREFIX, GATEWAY_PREFIX},
    objects::Objects,
    problem::{Problem, ProblemSubject},
};

/// `foreign` holds the names of the host's devices that do not belong to the overlay.
pub(super) fn problems(objects: &Objects, foreign: &BTreeSet<String>) -> Vec<Problem> {
    let guards_endpoints = (objects.firewall.as_ref()).is_some_and(|it| it.guards_endpoints);
    let rules = [
        (objects.gateway_table.is_some(), GATEWAY_PREFIX, "forwarded"),
        (guards_endpoints, ENDPOINT_PREFIX, "received"),
    ];
    let installed = rules.into_iter().filter(|(is_installed, ..)| *is_installed);
    let problems = installed.flat_map(|(_, prefix, traffic)| {
        let matched = foreign.iter().filter(move |it| it.starts_with(prefix));
        matched.map(move |device| {
            Problem::warning(
                ProblemCode::INTERFACE_PREFIX_RESERVED,
                ProblemSubject::Node,
                format!(
                    "the overlay's firewall drops the {traffic} traffic of interface {device}, \
                     because its name starts with `{prefix}`"
                ),
            )
        })
    });
    problems.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::objects::{Firewall, GatewayTable};

    #[test]
    fn interface_is_reported_only_while_a_rule_matches_its_name() {
        let foreign = ["eth0", "ovl-backup", "ovlearn0", "ovlgre0"].map(String::from);
        let reported = |objects: &Objects| {
            let found = problems(objects, &foreign.clone().into());
            let is_named = |name: &&String| found.iter().any(|it| it.reason.contains(*name));
            Vec::from_iter(foreign.iter().filter(is_named).cloned())
        };
        let mut objects = Objects::default();
        assert!(reported(&objects).is_empty());
        objects.gateway_table = Some(GatewayTable::default());
        assert_eq!(reported(&objects), ["ovlgre0"]);
        objects.firewall = Some(Firewall {
            guards_endpoints: true,
            ..Firewall::default()
        });
        assert_eq!(reported(&objects), ["ovlearn0", "ovlgre0"]);
    }
}
