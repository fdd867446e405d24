//! The names under which the background tasks report their problems to the status, and the outages that
//! withdraw these problems.

use overlay_primitives::diagnostic::ProblemCode;

use self::Outage::{NotMember, Stopped, Unresponsive};
use crate::Driver;

pub const NETWORKS: &str = "docker networks";
pub const RESTARTS: &str = "docker restarts";
pub const INTERFACES: &str = "docker interfaces";
pub const PLUGIN: &str = "docker plugin";
pub const EVENTS: &str = "docker events";
pub const SWARM: &str = "docker swarm";

/// A state in which some tasks can neither confirm nor end their problems.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outage {
    /// This host is not in a cluster.
    NotMember,
    /// The Docker daemon has a socket, but does not respond.
    Unresponsive,
    /// The Docker daemon has no socket.
    Stopped,
}

/// Each source, and the outages that withdraw its problems.
const SOURCES: [(&str, &[Outage]); 6] = [
    (NETWORKS, &[NotMember, Stopped]),
    (RESTARTS, &[NotMember, Unresponsive, Stopped]),
    (INTERFACES, &[NotMember, Unresponsive, Stopped]),
    (PLUGIN, &[Unresponsive, Stopped]),
    (EVENTS, &[Stopped]),
    (SWARM, &[Unresponsive, Stopped]),
];

impl Driver {
    pub(crate) fn withdraw_problems(&self, outage: Outage) {
        let problems = &self.agent.problems;
        for (source, _) in SOURCES.iter().filter(|it| it.1.contains(&outage)) {
            problems.set_problem(source, None);
        }
        if outage == NotMember {
            problems.end_failures(&ProblemCode::DOCKER_REQUEST_REFUSED);
        }
    }
}
