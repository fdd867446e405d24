//! The inventory of a playbook run.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use crate::cluster::node_name;

/// An inventory of the hosts `node-N`, whose addresses are `192.0.2.N`.
#[derive(Debug, Clone)]
pub struct Inventory {
    pub managers: Vec<u32>,
    pub workers: Vec<u32>,
    /// The variables of all hosts, as a JSON object.
    pub variables: Value,
}

impl Inventory {
    /// Renders the inventory as JSON, which is also valid YAML. `package` is the path of the Debian
    /// package on the controller. An entry in `hosts` replaces the variables of that host.
    pub(super) fn render(&self, package: &str, hosts: &BTreeMap<u32, Value>) -> String {
        let group = |nodes: &[u32]| {
            let host = |node: &u32| {
                let default = json!({"ansible_host": format!("192.0.2.{node}")});
                (
                    node_name(*node),
                    hosts.get(node).cloned().unwrap_or(default),
                )
            };
            json!({"hosts": nodes.iter().map(host).collect::<Map<_, _>>()})
        };
        let mut variables = self.variables.clone();
        variables["overlay_package"] = package.into();
        let groups = json!({
            "overlay_managers": group(&self.managers),
            "overlay_workers": group(&self.workers),
        });
        json!({"all": {"children": groups, "vars": variables}}).to_string()
    }
}
