//! The names under which the background tasks report their problems to the status.

use overlay_primitives::diagnostic::ProblemCode;

use crate::Driver;

pub const NETWORKS: &str = "docker networks";
pub const RESTARTS: &str = "docker restarts";
pub const INTERFACES: &str = "docker interfaces";
pub const PLUGIN: &str = "docker plugin";
pub const EVENTS: &str = "docker events";
pub const SWARM: &str = "docker swarm";

impl Driver {
    /// Withdraws the problems that other tasks can neither confirm nor end while Docker is down.
    pub(crate) fn clear_daemon_problems(&self) {
        for source in [RESTARTS, INTERFACES, PLUGIN, SWARM] {
            self.agent.problems.set_problem(source, None);
        }
    }

    /// Withdraws the problems of networks and containers, which have no meaning outside a cluster.
    pub(crate) fn clear_network_problems(&self) {
        let problems = &self.agent.problems;
        for source in [NETWORKS, RESTARTS, INTERFACES] {
            problems.set_problem(source, None);
        }
        problems.end_failures(&ProblemCode::DOCKER_REQUEST_REFUSED);
    }
}
