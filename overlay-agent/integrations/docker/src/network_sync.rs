//! Keeps Docker's networks in sync with the cluster's networks, so that each cluster network has
//! one Docker network with the same name.

use std::{collections::BTreeMap, time::Duration};

use overlay_api::{ApiError, Code, Time, address::ReserveRequest, status::Problem};
use overlay_cluster::{
    names::NetworkName,
    network::{networks::ClusterNetwork, origin::is_orchestrated},
};
use overlay_control::prepare::placeholder::{UNNAMED_LABEL, is_unnamed};
use overlay_ebpf::abi::Vni;
use overlay_primitives::{
    diagnostic::{Message, ProblemCode, Subject},
    ownership::Owned,
};

use super::{
    Driver,
    networks::NAMING_POLL_INTERVAL,
    translate::{docker_create_body, matches_cluster_network, named_request, uses_overlay_driver},
};
use crate::{
    client::{
        DockerClientError, DockerNetwork,
        ownership::{NetworkMark, owned, owned_network},
    },
    problem_sources::Outage,
    protocol::DockerId,
};

/// How long to wait before recreating a cluster network that was removed from this Docker daemon.
const RECREATE_DELAY: Duration = Duration::from_secs(10);
/// How long a network may keep its placeholder name before it is deleted. After that time, the
/// Docker daemon that created it, or that host's agent, is presumed to be down.
const UNNAMED_NETWORK_TIMEOUT: Duration = Duration::from_secs(120);
/// How long only the Docker network that created a placeholder may name it. It is shorter than
/// [`super::networks::NAMING_TIMEOUT`], for which the containers of another network wait.
const CREATOR_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between syncs when nothing triggers one earlier.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of retries when the managers temporarily fail to recreate a network under its
/// real name.
const MAX_RECREATE_ATTEMPTS: u32 = 5;

impl Driver {
    /// Reconciles Docker's networks with the cluster's and reports any problems. Returns the delay
    /// until the next sync.
    pub(super) async fn sync_networks(&self) -> Duration {
        self.remove_former_cluster_networks().await;
        let Ok(networks) = self.agent.cluster_networks() else {
            self.withdraw_problems(Outage::NotMember);
            return RESYNC_INTERVAL;
        };
        let docker_networks = match self.docker.networks().await {
            Ok(docker_networks) => docker_networks,
            Err(error) => {
                tracing::debug!(%error, "failed to list Docker's networks");
                self.withdraw_problems(Outage::Unresponsive);
                let problems = self.unreachable_netns_problems();
                self.agent
                    .problems
                    .set_problem(crate::problem_sources::NETWORKS, problems);
                return RESYNC_INTERVAL;
            }
        };
        let mut problems = self.reserve_local_pools(&networks, &docker_networks).await;
        let mut next = RESYNC_INTERVAL;
        // Each Docker daemon of a swarm creates the swarm's networks by itself.
        for network in networks.values().filter(|it| !is_orchestrated(it)) {
            if !is_unnamed(network) {
                problems.extend(
                    self.sync_network(network, &networks, &docker_networks)
                        .await,
                );
            } else if Time(network.created).age(overlay_environment::clock::now())
                > UNNAMED_NETWORK_TIMEOUT
            {
                // Ignore errors: every node attempts this removal, but workers may not remove
                // networks and only one manager can succeed.
                let _removed = self
                    .agent
                    .networks
                    .remove_network(network.name.to_string())
                    .await;
            } else {
                match self
                    .name_network(network, &networks, &docker_networks)
                    .await
                {
                    Ok(true) => {}
                    Ok(false) => next = NAMING_POLL_INTERVAL,
                    Err(problem) => problems.push(problem),
                }
            }
        }
        let local = docker_networks.iter().filter(|it| !it.is_swarm());
        let local = owned(local.cloned(), NetworkMark::Driver);
        for docker_network in &local {
            let Some(vni) = self.ids.network(&docker_network.id) else {
                problems.extend(orphan_network_problem(docker_network, &networks));
                continue;
            };
            if let Some(network) = networks.get(&vni)
                && !is_unnamed(network)
                && network.name.as_str() != docker_network.name
            {
                tracing::error!(network = %docker_network.name, subnet_of = %network.name,
                    "removing a Docker network that has the same subnet as a different cluster \
                     network"
                );
                self.remove_from_docker(docker_network).await;
                problems.push(subnet_conflict_problem(
                    &docker_network.name,
                    network.name.as_str(),
                ));
            }
        }
        self.remove_deleted_networks().await;
        problems.extend(self.policy_bypass_problems(&docker_networks).await);
        problems.extend(self.unreachable_netns_problems());
        problems.extend(self.guessed_namespace_problems());
        problems.extend(self.egress_problems(&networks, &docker_networks).await);
        self.agent
            .problems
            .set_problem(crate::problem_sources::NETWORKS, problems);
        next
    }

    /// Ensures that Docker has a network for the cluster network `network`. Returns a problem if
    /// that is not possible.
    async fn sync_network(
        &self,
        network: &ClusterNetwork,
        networks: &BTreeMap<Vni, ClusterNetwork>,
        docker_networks: &[DockerNetwork],
    ) -> Option<Problem> {
        let name = network.name.as_str();
        let Some(docker_network) = docker_networks
            .iter()
            .find(|docker_network| docker_network.name == name)
        else {
            if !self.was_recently_removed(network.vni) {
                // Docker before version 28 would add an unwanted IPv4 subnet.
                if is_ipv6_only(network) && !self.docker.supports_ipv6_only().await.ok()? {
                    return Some(Problem::of(ProblemCode::DOCKER_IPV6_ONLY_UNSUPPORTED, format!(
                            "network {name} is missing in Docker on this host, because IPv6-only \
                             networks require Docker 28 or later"
                        )).with_subjects([Subject::network(name)]));
                }
                let created = self
                    .docker
                    .create_network(&docker_create_body(network))
                    .await;
                return created.err().map(|error| {
                    Problem::of(
                        ProblemCode::DOCKER_NETWORK_MISSING,
                        format!("failed to create network {name} in Docker: {error}"),
                    )
                    .with_subjects([Subject::network(name)])
                });
            }
            return None;
        };
        if !uses_overlay_driver(docker_network) || docker_network.is_swarm() {
            return Some(name_conflict_problem(
                name,
                &format!("driver {}", docker_network.driver),
            ));
        }
        match self.ids.network(&docker_network.id) {
            Some(vni) if vni == network.vni => None,
            // The Docker network belongs to a deleted cluster network of the same name. It is
            // removed later in this sync.
            Some(vni) if !networks.contains_key(&vni) => None,
            None if matches_cluster_network(docker_network, network) => {
                self.save_network(&docker_network.id, network.vni).await;
                None
            }
            _ => Some(name_conflict_problem(name, "with a different subnet")),
        }
    }

    /// Replaces the placeholder name of a network that this host's Docker daemon created with its
    /// real name. Returns `false` if Docker does not list the network yet.
    async fn name_network(
        &self,
        unnamed: &ClusterNetwork,
        networks: &BTreeMap<Vni, ClusterNetwork>,
        docker_networks: &[DockerNetwork],
    ) -> Result<bool, Problem> {
        let _naming = self.naming.lock().await;
        // The placeholder may have been deleted since it was listed, and a new cluster network may
        // have received its VNI.
        if self.agent.network_vni(unnamed.name.as_str()) != Some(unnamed.vni) {
            return Ok(false);
        }
        let mut stored = self.ids.networks();
        stored.retain(|(_, vni)| *vni == unnamed.vni);
        if stored.is_empty() {
            // Another node's Docker daemon created the network, so that node names it.
            return Ok(true);
        }
        let listed = docker_networks.iter();
        let listed = listed.filter(|it| stored.iter().any(|(id, _)| *id == it.id));
        let Some(docker_network) = choose_name_source(
            listed.map(|it| (it.id.as_str(), it)),
            unnamed.labels.get(UNNAMED_LABEL),
            Time(unnamed.created).age(overlay_environment::clock::now()),
        ) else {
            return Ok(false);
        };
        let id = &docker_network.id;
        let name = &docker_network.name;
        if networks.values().any(|other| other.name.as_str() == name) {
            // The cluster already has a network with this name. Leave the Docker network unmapped,
            // so that its containers fail to start. If it were mapped to the existing cluster
            // network, traffic that the user wanted encrypted could be sent unencrypted.
            self.discard_placeholder(unnamed, id).await;
            return Err(name_conflict_problem(
                name,
                "created by `docker network create`",
            ));
        }
        match self.recreate_with_name(unnamed, docker_network).await {
            Ok(vni) => {
                self.save_network(id, vni).await;
                self.reserve_aux_addresses(docker_network).await;
                Ok(true)
            }
            Err(error) => {
                // The Docker network remains without a cluster network, and the status reports it.
                tracing::warn!(network = %name, %error, "failed to add a Docker network to the cluster");
                self.discard_placeholder(unnamed, id).await;
                Ok(true)
            }
        }
    }

    /// Removes the placeholder network, and its mapping from the Docker network `id`.
    async fn discard_placeholder(&self, unnamed: &ClusterNetwork, id: &DockerId) {
        let name = unnamed.name.to_string();
        let _absent = self.agent.networks.remove_network(name).await;
        let _ignored = self.ids.remove_network(id).await;
    }

    /// Replaces the placeholder network by a network with the Docker network's name. Returns the
    /// VNI of the new network.
    async fn recreate_with_name(
        &self,
        unnamed: &ClusterNetwork,
        docker_network: &DockerNetwork,
    ) -> Result<Vni, ApiError> {
        let mut request = named_request(unnamed, docker_network, &self.agent.node_id()?)?;
        let mut attempts = 0;
        // Separate proposals free the subnet in between, but a leader of release 0.5 needs them.
        let mut is_one_proposal = true;
        loop {
            let api = &self.agent.networks;
            let created = if is_one_proposal {
                api.replace_placeholder(unnamed, request.clone()).await
            } else {
                match api.remove_network(unnamed.name.to_string()).await {
                    Err(error) if error.code != Code::NotFound => Err(error),
                    _ => api.create_network(request.clone()).await,
                }
            };
            match created {
                Ok(created) => return Ok(created.vni),
                Err(error) if attempts == MAX_RECREATE_ATTEMPTS => return Err(error),
                Err(error) if error.code == Code::Conflict => {
                    // An earlier attempt may have created the network, and its response was lost.
                    let networks = self.agent.cluster_networks()?;
                    let mut same = networks.values().filter(|network| {
                        matches_cluster_network(docker_network, network)
                            && network.encrypted == unnamed.encrypted
                    });
                    if let Some(created) = same.next() {
                        self.agent
                            .services
                            .create_declared_services(created)
                            .await?;
                        return Ok(created.vni);
                    }
                    if is_one_proposal {
                        is_one_proposal = false;
                        continue;
                    }
                    request.vni = None;
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot give a new network its Docker name yet")
                }
            }
            attempts += 1;
            tokio::time::sleep(NAMING_POLL_INTERVAL * 10).await;
        }
    }

    /// Reserves the network's `--aux-address` addresses, so that no container is assigned one of
    /// them.
    async fn reserve_aux_addresses(&self, docker_network: &DockerNetwork) {
        let others = docker_network
            .ipam
            .config
            .iter()
            .flat_map(|config| &config.aux_addresses);
        for (name, address) in others {
            let reserved = self.agent.addresses.reserve_address(ReserveRequest {
                network: docker_network.name.clone(),
                address: Some(*address),
                family: None,
                owner: format!("--aux-address {name}"),
            });
            if let Err(error) = reserved.await {
                tracing::warn!(network = %docker_network.name, %address, %error, "failed to reserve an `--aux-address`; the address may be assigned to a \
                     container");
            }
        }
    }

    async fn remove_from_docker(&self, docker_network: &Owned<DockerNetwork>) {
        // Delete the record first. Docker's `DeleteNetwork` call would otherwise remove the cluster
        // network, which has another owner.
        let _ignored = self.ids.remove_network(&docker_network.id).await;
        if let Err(error) = self.docker.remove_network(docker_network).await {
            tracing::warn!(network = %docker_network.name, %error, "failed to remove a Docker network that does not exist in the cluster");
        }
    }

    async fn remove_network_and_record(&self, id: &DockerId) -> Result<(), DockerClientError> {
        // A Swarm network belongs to all hosts of its swarm, so it outlives this host's record.
        if !id.is_swarm()
            && let Some(network) =
                owned_network(&self.docker.networks().await?, id, NetworkMark::Driver)
            && let Err(error) = self.docker.remove_network(&network).await
            && !error.is_not_found()
        {
            return Err(error);
        }
        let _ignored = self.ids.remove_network(id).await;
        Ok(())
    }

    /// Removes the Docker networks that belong to a cluster that this host has left.
    pub(super) async fn remove_former_cluster_networks(&self) {
        for id in self.ids.former_cluster_networks() {
            if let Err(error) = self.remove_network_and_record(&id).await {
                tracing::debug!(%error, "failed to remove a Docker network of a cluster that this host has left");
            }
        }
    }

    /// Removes the Docker networks whose cluster network was deleted.
    async fn remove_deleted_networks(&self) {
        // Read the stored IDs before the cluster's networks. Otherwise a network created in between
        // would look deleted.
        let stored = self.ids.networks();
        let Ok(networks) = self.agent.cluster_networks() else {
            return;
        };
        for (id, _) in stored.iter().filter(|(_, vni)| !networks.contains_key(vni)) {
            if let Err(error) = self.remove_network_and_record(id).await {
                tracing::warn!(network = %id, %error, "failed to remove a Docker network that does not exist in the cluster");
            }
        }
    }

    pub(super) fn was_recently_removed(&self, vni: Vni) -> bool {
        let mut removed = self.recently_removed.lock();
        removed.retain(|_, since| since.elapsed() < RECREATE_DELAY);
        removed.contains_key(&vni)
    }
}

/// Chooses the Docker network whose name a placeholder of this `age` gets. `mapped` has the IDs of
/// this host's networks that map to the placeholder.
///
/// A later Docker network with the same subnet also maps to it, on any manager. That network is
/// chosen only if the `creator` seems to have failed.
fn choose_name_source<'a, T>(
    mapped: impl IntoIterator<Item = (&'a str, T)>,
    creator: Option<&str>,
    age: Duration,
) -> Option<T> {
    let is_creator = |id: &str| creator == Some(id);
    let (id, network) = mapped.into_iter().max_by_key(|(id, _)| is_creator(id))?;
    (is_creator(id) || age > CREATOR_TIMEOUT).then_some(network)
}

/// Returns a problem that explains why a Docker network of this driver has no cluster network, or
/// `None` if that is reported elsewhere.
fn orphan_network_problem(
    docker_network: &DockerNetwork,
    networks: &BTreeMap<Vni, ClusterNetwork>,
) -> Option<Problem> {
    let name = &docker_network.name;
    let mut names = networks.values().map(|network| network.name.as_str());
    if names.clone().any(|other| other == name) {
        // `sync_network` already reports this as a name conflict.
        return None;
    }
    let reason = match NetworkName::new(name.clone()) {
        Err(error) => Message::from_display(&error),
        Ok(_) => match names.find(|other| other.eq_ignore_ascii_case(name)) {
            Some(other) => format!(
                "the cluster already has network {other}, and network names must differ in more \
                 than letter case"
            )
            .into(),
            None => "the cluster failed to create the network or has removed it".into(),
        },
    };
    let reason = reason.and_remedy(&format!(
        "run `docker network rm {}`, then create the network under another name",
        docker_network.id.short()
    ));
    Some(
        Problem::of(
            ProblemCode::DOCKER_NETWORK_UNUSABLE,
            format!(
                "containers cannot start in Docker network {name}: {}",
                reason.description()
            ),
        )
        .with_remedy(reason.remedy().to_owned())
        .with_subjects([Subject::network(name)]),
    )
}

fn is_ipv6_only(network: &ClusterNetwork) -> bool {
    let mut subnets = network.subnets.values();
    subnets.all(|subnet| subnet.net().addr().is_ipv6())
}

/// Builds the problem to report when the Docker network `name` has the same subnet as the cluster
/// network `other`.
fn subnet_conflict_problem(name: &str, other: &str) -> Problem {
    Problem::of(
        ProblemCode::DOCKER_NETWORK_SUBNET_TAKEN,
        format!("Docker network {name} has the same subnet as cluster network {other}"),
    )
    .with_remedy(format!(
        "use network {other}, or recreate {name} with another `--subnet`"
    ))
    .with_subjects([Subject::network(name), Subject::network(other)])
}

/// Builds the problem for a cluster network whose name is taken by an unrelated Docker network.
fn name_conflict_problem(name: &str, detail: &str) -> Problem {
    Problem::of(
        ProblemCode::DOCKER_NETWORK_NAME_TAKEN,
        format!(
            "network {name}: Docker on this host already has another network with that name \
             ({detail})"
        ),
    )
    .with_remedy(format!(
        "remove the Docker network with `docker network rm {name}`, so that Docker \
             containers can use the cluster network"
    ))
    .with_subjects([Subject::network(name)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholder_gets_the_name_of_its_creator_unless_that_has_failed() {
        let (first, later) = (("a", "first"), ("b", "later"));
        let (new, old) = (Duration::ZERO, CREATOR_TIMEOUT * 2);
        for age in [new, old] {
            for mapped in [[first, later], [later, first]] {
                assert_eq!(choose_name_source(mapped, Some("a"), age), Some("first"));
            }
        }
        // The creator is on another manager, or Docker does not list it yet.
        assert_eq!(choose_name_source([later], Some("a"), new), None);
        assert_eq!(choose_name_source([later], Some("a"), old), Some("later"));
    }
}
