//! Builds the problems that `overlay status` reports about a swarm, without I/O.

use std::{collections::BTreeMap, fmt, net::IpAddr, time::Duration};

use overlay_api::status::Problem;
use overlay_cluster::names::{NodeName, sanitize_for_error};
use overlay_primitives::{diagnostic::ProblemCode, text::name_list::abbreviate};
use tokio::time::Instant;

use super::{
    addresses::DataPathFault,
    plan::{Cluster, Swarm},
};
use crate::client::follow_queries::IGNORE_LABEL;

/// How long a node may take to join.
const JOIN_DELAY: Duration = Duration::from_secs(15);
/// How long a new member may take to install the plugin, and Docker to report it.
const PLUGIN_DELAY: Duration = Duration::from_secs(60);
const MAX_LISTED: usize = 50;

/// The swarm nodes that cannot run tasks of overlay networks, and since when.
#[derive(Debug, Default)]
pub(super) struct MissingNodes(BTreeMap<String, Instant>);

impl MissingNodes {
    pub fn update(&mut self, cluster: &Cluster, swarm: &Swarm, now: Instant) -> Vec<Problem> {
        let (follows, bound) = (cluster.follows(swarm), cluster.bound_nodes());
        // A cluster that was set up by hand serves the swarm only if a node has the plugin.
        let is_used = follows || swarm.nodes.values().any(|it| it.has_plugin);
        let is_outside = |id: &str| follows && !bound.contains_key(id);
        let listed = swarm
            .nodes
            .values()
            .filter(|it| it.is_ready && !it.is_ignored);
        let missing = listed.filter(|it| is_used && (is_outside(&it.id) || !it.has_plugin));
        let since = |id| self.0.get(id).copied().unwrap_or(now);
        self.0 = missing.map(|it| (it.id.clone(), since(&it.id))).collect();
        let delay = |id: &str| {
            if follows && !is_outside(id) {
                PLUGIN_DELAY
            } else {
                JOIN_DELAY
            }
        };
        let late = self
            .0
            .iter()
            .filter(|(id, since)| now - **since >= delay(id));
        let (mut outside, mut joined) = (Vec::new(), Vec::new());
        for (id, _) in late {
            let group = if is_outside(id) {
                &mut outside
            } else {
                &mut joined
            };
            group.push(sanitize_for_error(&swarm.nodes[id].hostname));
        }
        let without_member = nodes_missing(
            outside,
            "have not joined the cluster",
            "install the overlay package on them, or run `overlay status` there to see why; a \
             drained worker joins when it becomes active",
        );
        let (lack, remedy) = match follows {
            true => (
                "have joined but lack the plugin",
                "run `overlay status` there to see why",
            ),
            false => (
                "lack the overlay's plugin",
                "install the overlay package on them, and run `overlay init --swarm` here; or join \
                 them by hand, and run `overlay docker enable-swarm` there",
            ),
        };
        let without_plugin = nodes_missing(joined, lack, remedy);
        without_member.into_iter().chain(without_plugin).collect()
    }
}

fn nodes_missing(mut names: Vec<String>, lack: &str, remedy: &str) -> Option<Problem> {
    if names.is_empty() {
        return None;
    }
    names.sort();
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let names = abbreviate(&names, MAX_LISTED);
    let problem = Problem::of(
        ProblemCode::DOCKER_SWARM_NODE_MISSING,
        format!("these swarm nodes {lack}, so they run no task of an overlay network: {names}"),
    );
    Some(problem.with_remedy(format!(
        "{remedy}; to leave a node out, run `docker node update --label-add {IGNORE_LABEL}=true \
         NODE`"
    )))
}

/// `used` is the address of the member `name`.
pub(super) fn data_path_unused(fault: &DataPathFault, name: &NodeName, used: &IpAddr) -> Problem {
    let update = |address: &dyn fmt::Display| {
        format!("run `overlay node update --advertise {address} {name}` on a manager")
    };
    let (cause, remedy) = match fault {
        DataPathFault::Unknown(reason) => (
            format!(
                "the agent does not know the swarm node's --data-path-addr, because it {reason}"
            ),
            format!(
                "if the node has another data path address, {}; make that file readable for the agent to end this reminder",
                update(&"ADDRESS")
            ),
        ),
        DataPathFault::Unassigned(address) => (
            format!("no device has the swarm node's --data-path-addr {address}"),
            format!("assign that address, and {}", update(address)),
        ),
        DataPathFault::Unused(address) => (
            format!("the swarm node's --data-path-addr is {address}"),
            update(address),
        ),
    };
    Problem::of(
        ProblemCode::DOCKER_SWARM_DATA_PATH_UNUSED,
        format!("the overlay's traffic, including that of unencrypted networks, uses {used}, and {cause}"),
    )
    .with_remedy(remedy)
}

pub fn keys_unlocked() -> Problem {
    Problem::of(
        ProblemCode::DOCKER_SWARM_KEYS_UNLOCKED,
        "the swarm has autolock, but this manager's disk holds the overlay's CA key \
                  without an unlock key",
    )
}

pub fn sync_failed(error: &anyhow::Error) -> Problem {
    Problem::of(
        ProblemCode::DOCKER_SWARM_SYNC_FAILED,
        format_args!("{error:#}"),
    )
}
