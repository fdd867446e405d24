//! Makes the swarm retry the allocation of a network.
//!
//! An allocation fails if the leader's Docker daemon cannot call the plugin.
//! The swarm retries only after a deallocation, or at the first change of its state after five minutes
//! (`doNetworkAlloc` in swarmkit's `manager/allocator/network.go`). The removal of any service counts as
//! a deallocation.

use std::{collections::BTreeMap, time::Duration};

use serde_json::json;
use tokio::time::Instant;

use super::plan::{Snapshot, awaits_allocation};
use crate::{
    client::{
        DockerClient, DockerClientError,
        ownership::{MESSAGE_LABEL, MESSAGE_PREFIX},
    },
    protocol::DockerId,
};

/// The delay before each retry. The retries are limited, because a network can also have a permanent
/// fault, and Docker does not reveal whether it has our driver.
const DELAYS: [Duration; 3] = [
    Duration::from_secs(3),
    Duration::from_secs(10),
    Duration::from_secs(60),
];

/// The number of retries for each unallocated network, and the start of its current delay.
#[derive(Debug, Default)]
pub struct AllocationRetries(BTreeMap<DockerId, (usize, Instant)>);

impl AllocationRetries {
    pub async fn sync(
        &mut self,
        docker: &DockerClient,
        snapshot: &Snapshot,
    ) -> Result<(), DockerClientError> {
        let networks = snapshot.swarm_networks.iter();
        let mut waiting =
            Vec::from_iter(networks.filter(|it| awaits_allocation(it)).map(|it| &it.id));
        // This host may be the leader, so the delays start when its plugin runs.
        if self.has_retries_left(&waiting) && !docker.plugin().await?.is_some_and(|it| it.enabled) {
            waiting.clear();
        }
        match self.is_due(&waiting, Instant::now()) {
            true => remove_empty_service(docker).await,
            false => Ok(()),
        }
    }

    fn has_retries_left(&self, waiting: &[&DockerId]) -> bool {
        let retries = |id| self.0.get(id).map_or(0, |it| it.0);
        waiting.iter().any(|&id| retries(id) < DELAYS.len())
    }

    /// Returns whether to retry now, and counts that retry.
    fn is_due(&mut self, waiting: &[&DockerId], now: Instant) -> bool {
        let earlier = std::mem::take(&mut self.0);
        let mut is_due = false;
        for &id in waiting {
            let (mut retries, mut since) = earlier.get(id).copied().unwrap_or((0, now));
            if DELAYS.get(retries).is_some_and(|it| now - since >= *it) {
                (retries, since, is_due) = (retries + 1, now, true);
            }
            self.0.insert(id.clone(), (retries, since));
        }
        is_due
    }
}

/// Creates a service without tasks, and removes it. The service has the marks of a message, so a
/// leftover is removed with those.
async fn remove_empty_service(docker: &DockerClient) -> Result<(), DockerClientError> {
    let name = format!("{MESSAGE_PREFIX}0");
    let spec = json!({
        "Name": name,
        "Labels": {MESSAGE_LABEL: "true"},
        "Mode": {"Replicated": {"Replicas": 0}},
        "TaskTemplate": {"ContainerSpec": {"Image": "scratch"}},
    });
    // The service may exist already, or although the request has failed.
    let created = docker.create_object("services", &spec).await;
    match docker.remove_message_service(&name).await? {
        true => Ok(()),
        false => created.map(drop),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unallocated_network_gets_three_retries() {
        let [early, late, brief]: [DockerId; 3] =
            serde_json::from_value(json!(["0a", "0b", "0c"])).unwrap();
        let (mut retries, start) = (AllocationRetries::default(), Instant::now());
        let due = (0..1000).filter(|&second| {
            let waiting = match second {
                200 | 202 | 204 => vec![&early, &brief],
                ..500 => vec![&early],
                _ => vec![&early, &late],
            };
            retries.is_due(&waiting, start + Duration::from_secs(second))
        });
        assert_eq!(Vec::from_iter(due), [3, 13, 73, 503, 513, 573]);
        assert!(!retries.has_retries_left(&[&early, &late]));
        assert!(retries.has_retries_left(&[&early, &brief]));
    }
}
