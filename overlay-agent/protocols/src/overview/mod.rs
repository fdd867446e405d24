//! What hosts ask each other so that any of them can show the cluster, and how the answers are made.
//!
//! Questions and answers are JSON inside messages between members, so that a release may add fields.

pub mod flow_counters;
pub mod flows;
pub mod load;
#[cfg(test)]
mod testing;
pub mod traffic;
pub mod visibility;

use overlay_core::diagnostic::{ProblemCode, Subject};
use serde::{Deserialize, Serialize};

use crate::api::{
    flow::{Flow, FlowFilters},
    overview::NetworkNames,
    status::{Problem, Severity},
};

/// The longest list in a [`HostReport`](crate::api::overview::HostReport).
pub const MAX_LIST_ITEMS: usize = 200;
/// The most flows in a [`FlowList`].
pub const MAX_FLOWS: usize = 2000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OverviewRequest {
    /// Answered by a [`HostReport`](crate::api::overview::HostReport) whose lists have at most so many items.
    Report {
        traffic: bool,
        #[serde(rename = "most")]
        max_items: usize,
    },
    /// Answered by a [`FlowList`].
    Flows {
        filters: Box<FlowFilters>,
        #[serde(rename = "most")]
        max_items: usize,
    },
}

/// The flows that one host has counted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FlowList {
    pub flows: Vec<Flow>,
    /// Flows that match, and are not listed.
    pub left_out: usize,
    pub missed_per_second: u64,
}

/// The length of each host's lists: all answers together are no longer than those of forty hosts.
pub fn list_limit(hosts: usize) -> usize {
    (40 * MAX_LIST_ITEMS / hosts.max(1)).clamp(4, MAX_LIST_ITEMS)
}

/// The same for flows.
pub fn flow_limit(hosts: usize) -> usize {
    (10 * MAX_FLOWS / hosts.max(1)).clamp(10, MAX_FLOWS)
}

/// The warning that a host's figures are too low, if it misses packets.
pub fn uncounted_packets_warning(host: &str, per_second: u64) -> Option<Problem> {
    (per_second > 0).then(|| Problem {
        severity: Severity::Warning,
        code: ProblemCode::FLOWS_UNCOUNTED,
        subjects: vec![Subject::node(host)],
        message: format!(
            "the flow table of {host} is full, so {per_second} packets per second are not \
             counted and the rates shown are too low"
        ),
        remedy: "run `overlay peers` on that host to see the totals".into(),
    })
}

/// The warning that a worker sees only its own part of some networks, if there are any.
pub fn hidden_networks_warning(names: &NetworkNames) -> Option<Problem> {
    (!names.hidden.is_empty()).then(|| Problem {
        severity: Severity::Warning,
        code: ProblemCode::NETWORKS_HIDDEN,
        subjects: names.hidden.iter().map(Subject::network).collect(),
        message: format!(
            "other hosts do not report to this worker about networks that have constraints and \
             no containers on this worker: {}",
            names.hidden.join(", ")
        ),
        remedy: "query a manager instead".into(),
    })
}

/// A count as a rate. What happened at all is at least 1.
pub fn per_second(count: u64, time: std::time::Duration) -> u64 {
    let rate = (u128::from(count) * 1_000_000).div_ceil(time.as_micros().max(1));
    u64::try_from(rate).unwrap_or(u64::MAX)
}
