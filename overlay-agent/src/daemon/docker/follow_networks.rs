//! Keeps the networks of the engine equal to those of the cluster: one of each is one of the other, with the same name.

use std::{collections::BTreeMap, time::Duration};

use overlay_core::{
    cluster::names::NetworkName,
    diagnostic::{ProblemCode, Subject},
    network::networks::ClusterNetwork,
};
use overlay_ebpf::abi::Vni;

use super::{
    Driver,
    engine::{EngineError, EngineNetwork},
    networks::SOON,
    protocol::{DockerId, is_unnamed},
    translate::{for_engine, is_of_swarm, is_ours, is_same, named},
};
use crate::api::{
    ApiError, Code, Time,
    address::ReserveRequest,
    status::{Problem, Severity},
};

/// How long a network that was removed from the engine alone stays away.
const AWAY: Duration = Duration::from_secs(10);
/// How long a network may have no name. Then its engine, or the agent beside it, is gone.
const UNNAMED: Duration = Duration::from_secs(120);
/// Between two looks at the engine without news.
const LOOK: Duration = Duration::from_secs(10);
/// How often a network is made again that the managers did not take for a moment.
const TRIES: u32 = 5;

impl Driver {
    /// Makes the networks of the engine equal to those of the cluster; how long until the next look.
    pub(super) async fn follow_networks(&self) -> Duration {
        self.forget_networks_before().await;
        let Ok(networks) = self.agent.cluster_networks() else {
            return LOOK;
        };
        let engine = match self.engine.networks().await {
            Ok(engine) => engine,
            Err(error) => {
                tracing::debug!(%error, "failed to list Docker's networks");
                self.agent.problems.set_docker_problems(Vec::new());
                return LOOK;
            }
        };
        let mut problems = Vec::new();
        let mut next = LOOK;
        for network in networks.values() {
            if !is_unnamed(network) {
                problems.extend(self.follow_network(network, &networks, &engine).await);
            } else if Time(network.created).age(crate::clock::now()) > UNNAMED {
                // Workers can't, and managers do it once.
                let _removed = self
                    .agent
                    .networks
                    .remove_network(network.name.to_string())
                    .await;
            } else {
                match self.name_network(network, &networks, &engine).await {
                    Ok(true) => {}
                    Ok(false) => next = SOON,
                    Err(problem) => problems.push(problem),
                }
            }
        }
        for known in engine.iter().filter(|known| is_ours(known)) {
            let Some(vni) = self.known.network(&known.id) else {
                problems.extend(none_of_cluster(known, &networks));
                continue;
            };
            if let Some(network) = networks.get(&vni)
                && !is_unnamed(network)
                && network.name.as_str() != known.name
            {
                tracing::error!(
                    network = %known.name, subnet_of = %network.name,
                    "removing a Docker network that has the same subnet as a different cluster \
                     network"
                );
                self.remove_from_engine(known).await;
                problems.push(second(&known.name, network.name.as_str()));
            }
        }
        self.remove_gone().await;
        problems.extend_from_slice(&self.down());
        problems.extend_from_slice(&self.cut_off());
        self.agent.problems.set_docker_problems(problems);
        next
    }

    /// Sees that the engine has a network of the cluster; a problem if it can't.
    async fn follow_network(
        &self,
        network: &ClusterNetwork,
        networks: &BTreeMap<Vni, ClusterNetwork>,
        engine: &[EngineNetwork],
    ) -> Option<Problem> {
        let name = network.name.as_str();
        let Some(known) = engine.iter().find(|known| known.name == name) else {
            if !is_of_swarm(network) && !self.is_away(network.vni) {
                // The engine would add a subnet of IPv4 that nobody wants.
                if is_ipv6_alone(network) && !self.engine.takes_ipv6_alone().await.ok()? {
                    return Some(Problem {
                        severity: Severity::Warning,
                        code: ProblemCode::DOCKER_IPV6_ONLY_UNSUPPORTED,
                        subjects: vec![Subject::network(name)],
                        message: format!(
                            "network {name} is missing in Docker on this host, because IPv6-only \
                             networks require Docker 28 or later"
                        ),
                        remedy:
                            "upgrade Docker, or attach containers with `overlay endpoint attach`"
                                .into(),
                    });
                }
                let made = self.engine.create_network(&for_engine(network)).await;
                return made.err().map(|error| Problem {
                    severity: Severity::Warning,
                    code: ProblemCode::DOCKER_NETWORK_MISSING,
                    subjects: vec![Subject::network(name)],
                    message: format!("failed to create network {name} in Docker: {error}"),
                    remedy: "containers can still be attached with `overlay endpoint attach`"
                        .into(),
                });
            }
            return None;
        };
        if !is_ours(known) {
            return Some(taken(name, &format!("driver {}", known.driver)));
        }
        match self.known.network(&known.id) {
            Some(vni) if vni == network.vni => None,
            // Of a network that was removed, and made anew with the same name.
            Some(vni) if !networks.contains_key(&vni) => None,
            None if is_same(known, network) => {
                self.keep_network(&known.id, network.vni).await;
                None
            }
            _ => Some(taken(name, "with a different subnet")),
        }
    }

    /// Gives a network of this engine its name; `false` if the engine does not tell it yet.
    async fn name_network(
        &self,
        unnamed: &ClusterNetwork,
        networks: &BTreeMap<Vni, ClusterNetwork>,
        engine: &[EngineNetwork],
    ) -> Result<bool, Problem> {
        let ours = self.known.networks();
        let Some((id, _)) = ours.iter().find(|(_, vni)| *vni == unnamed.vni) else {
            // Of another node.
            return Ok(true);
        };
        let Some(known) = engine.iter().find(|known| known.id == *id) else {
            return Ok(false);
        };
        let name = &known.name;
        if networks.values().any(|other| other.name.as_str() == name) {
            // Docker's network stays, and is none of the cluster: its containers don't start. In the cluster's network they might
            // send in clear what somebody wants encrypted.
            let _absent = self
                .agent
                .networks
                .remove_network(unnamed.name.to_string())
                .await;
            let _forgotten = self.known.forget_network(id).await;
            return Err(taken(name, "created by `docker network create`"));
        }
        match self.make_anew(unnamed, known).await {
            Ok(vni) => {
                self.keep_network(id, vni).await;
                self.keep_from_containers(known).await;
                Ok(true)
            }
            Err(error) => {
                // Docker's network stays here, too, and the status names it.
                tracing::warn!(network = %name, %error, "failed to add a Docker network to the cluster");
                let _absent = self
                    .agent
                    .networks
                    .remove_network(unnamed.name.to_string())
                    .await;
                let _forgotten = self.known.forget_network(id).await;
                Ok(true)
            }
        }
    }

    /// Makes a network anew under its name.
    async fn make_anew(
        &self,
        unnamed: &ClusterNetwork,
        known: &EngineNetwork,
    ) -> Result<Vni, ApiError> {
        let mut request = named(unnamed, known, &self.agent.node_id()?)?;
        let mut tries = 0;
        loop {
            let removed = match self
                .agent
                .networks
                .remove_network(unnamed.name.to_string())
                .await
            {
                Err(error) if error.code != Code::NotFound => Err(error),
                _ => Ok(()),
            };
            let made = match removed {
                Ok(()) => self.agent.networks.create_network(request.clone()).await,
                Err(error) => Err(error),
            };
            match made {
                Ok(made) => return Ok(made.vni),
                Err(error) if tries == TRIES => return Err(error),
                Err(error) if error.code == Code::Conflict => {
                    // An earlier try has made it, and its answer was lost.
                    let networks = self.agent.cluster_networks()?;
                    let mut same = networks.values().filter(|network| {
                        is_same(known, network) && network.encrypted == unnamed.encrypted
                    });
                    if let Some(made) = same.next() {
                        self.agent.services.create_declared_services(made).await?;
                        return Ok(made.vni);
                    }
                    request.vni = None;
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot give a new network its Docker name yet")
                }
            }
            tries += 1;
            tokio::time::sleep(SOON * 10).await;
        }
    }

    /// Gives no container an address that `--aux-address` names.
    async fn keep_from_containers(&self, known: &EngineNetwork) {
        let others = known.ipam.config.iter().flat_map(|config| &config.others);
        for (name, address) in others {
            let kept = self.agent.addresses.reserve_address(ReserveRequest {
                network: known.name.clone(),
                address: Some(*address),
                family: None,
                owner: format!("--aux-address {name}"),
            });
            if let Err(error) = kept.await {
                tracing::warn!(network = %known.name, %address, %error, "failed to reserve an `--aux-address`; the address may be assigned to a \
                     container");
            }
        }
    }

    async fn remove_from_engine(&self, known: &EngineNetwork) {
        if let Err(error) = self.remove_and_forget(&known.id).await {
            tracing::warn!(network = %known.name, %error, "failed to remove a Docker network that does not exist in the cluster");
        }
    }

    async fn remove_and_forget(&self, id: &DockerId) -> Result<(), EngineError> {
        match self.engine.remove_network(id).await {
            Err(error) if !error.is_missing() => return Err(error),
            _ => {}
        }
        let _forgotten = self.known.forget_network(id).await;
        Ok(())
    }

    /// Removes networks of a cluster that this host has left.
    pub(super) async fn forget_networks_before(&self) {
        for id in self.known.networks_before() {
            if let Err(error) = self.remove_and_forget(&id).await {
                tracing::debug!(%error, "failed to remove a Docker network of a cluster that this host has left");
            }
        }
    }

    /// Removes networks that the cluster does not have any more, whether the engine lists them or not: it does those of a
    /// swarm only while it uses them.
    async fn remove_gone(&self) {
        // Before the cluster's, which then has all of them that are there.
        let known = self.known.networks();
        let Ok(networks) = self.agent.cluster_networks() else {
            return;
        };
        for (id, _) in known.iter().filter(|(_, vni)| !networks.contains_key(vni)) {
            if let Err(error) = self.remove_and_forget(id).await {
                tracing::warn!(network = %id, %error, "failed to remove a Docker network that does not exist in the cluster");
            }
        }
    }

    fn is_away(&self, vni: Vni) -> bool {
        let mut removed = self.removed();
        removed.retain(|_, since| since.elapsed() < AWAY);
        removed.contains_key(&vni)
    }
}

/// A network of this driver that the cluster does not have: what is wrong with its name, if anything.
fn none_of_cluster(
    known: &EngineNetwork,
    networks: &BTreeMap<Vni, ClusterNetwork>,
) -> Option<Problem> {
    let name = &known.name;
    let mut names = networks.values().map(|network| network.name.as_str());
    if names.clone().any(|other| other == name) {
        // It is told as that of another network.
        return None;
    }
    let why = match NetworkName::new(name.clone()) {
        Err(error) => error.to_string(),
        Ok(_) => match names.find(|other| other.eq_ignore_ascii_case(name)) {
            Some(other) => format!(
                "the cluster already has network {other}, and network names must differ in more \
                 than letter case"
            ),
            None => "the cluster failed to create the network or has removed it".to_owned(),
        },
    };
    Some(Problem {
        severity: Severity::Warning,
        code: ProblemCode::DOCKER_NETWORK_UNUSABLE,
        subjects: vec![Subject::network(name)],
        message: format!("containers cannot start in Docker network {name}: {why}"),
        remedy: format!(
            "run `docker network rm {}`, then create the network under another name",
            known.id.short()
        ),
    })
}

fn is_ipv6_alone(network: &ClusterNetwork) -> bool {
    let mut subnets = network.subnets.values();
    subnets.all(|subnet| subnet.net().addr().is_ipv6())
}

/// A network of the engine has the subnet of a network with another name.
fn second(name: &str, other: &str) -> Problem {
    Problem {
        severity: Severity::Warning,
        code: ProblemCode::DOCKER_NETWORK_SUBNET_TAKEN,
        subjects: vec![Subject::network(name), Subject::network(other)],
        message: format!("Docker network {name} has the same subnet as cluster network {other}"),
        remedy: format!("use network {other}, or recreate {name} with another `--subnet`"),
    }
}

/// Another network of the engine has the name.
fn taken(name: &str, which: &str) -> Problem {
    Problem {
        severity: Severity::Warning,
        code: ProblemCode::DOCKER_NETWORK_NAME_TAKEN,
        subjects: vec![Subject::network(name)],
        message: format!(
            "network {name}: Docker on this host already has another network with that name \
             ({which})"
        ),
        remedy: format!(
            "remove the Docker network with `docker network rm {name}`, so that Docker \
             containers can use the cluster network"
        ),
    }
}
