//! The promises that hold with every orchestrator. Each host has one container in an encrypted network.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use anyhow::{Context as _, Result, ensure};
use overlay_api::endpoint::EndpointAttach;
use overlay_api_server::Backend as _;
use overlay_key_rotation::{Direction, SlotKey};
use overlay_tests::ensure_invariant;
use serde_json::{Value, json};

use crate::{host::Host, request::text, simulation::Simulation};

const CONTAINER: &str = "box";

impl Simulation {
    pub fn status(&self, host: u8) -> Result<Value> {
        self.call(host, |api| async move { api.status().await })
    }

    pub fn nodes(&self, host: u8) -> Result<Vec<Value>> {
        let nodes = self.call(host, |api| async move { api.nodes().await })?;
        Ok(serde_json::from_value(nodes)?)
    }

    /// Fails unless `host` lists exactly `expected`, such as `"2m 3 4?"`. Each entry is a node's name
    /// without `node-`, followed by `m` for a manager and by `?` for a node that is not ready.
    pub fn check_members(&self, host: u8, expected: &str) -> Result<()> {
        let entry = |node: &Value| {
            let role = if node["role"] == "manager" { "m" } else { "" };
            let status = if node["status"] == "ready" { "" } else { "?" };
            text(&node["name"]).replace("node-", "") + role + status
        };
        let mut entries = Vec::from_iter(self.nodes(host)?.iter().map(entry));
        entries.sort();
        ensure!(
            entries.join(" ") == expected,
            "host {host} lists {entries:?}, not {expected}"
        );
        Ok(())
    }

    /// Fails unless all reachable agents are in `cluster`, with one leader and one epoch, and list each
    /// other as ready. None of them may list an `evicted` member.
    pub fn check_agreement(&self, cluster: &Value, evicted: &[Value]) -> Result<()> {
        let (mut leaders, mut epochs) = (Vec::new(), BTreeSet::new());
        for host in self.reachable() {
            let (status, members) = (self.status(host)?, self.nodes(host)?);
            ensure!(status["cluster"] == *cluster, "host {host}: {status}");
            epochs.insert(status["epoch"]["number"].as_u64().context("no epoch")?);
            leaders
                .extend((status["managers"]["leader"] == self.hosts[&host].name).then_some(host));
            let has_evicted = members.iter().any(|it| evicted.contains(&it["id"]));
            ensure!(!has_evicted, "host {host} lists an evicted node");
            for other in self.reachable() {
                let is_up =
                    |it: &Value| it["name"] == self.hosts[&other].name && it["status"] == "ready";
                ensure!(
                    members.iter().any(is_up),
                    "host {host} lacks host {other}: {members:?}"
                );
            }
        }
        ensure!(
            leaders.len() == 1 && epochs.len() == 1,
            "leaders {leaders:?}, epochs {epochs:?}"
        );
        Ok(())
    }

    /// Attaches the container of each reachable host that is not in `addresses` yet, and adds it.
    pub fn attach_containers(
        &self,
        network: &str,
        addresses: &mut BTreeMap<u8, String>,
    ) -> Result<()> {
        for host in self.reachable() {
            if let Entry::Vacant(entry) = addresses.entry(host) {
                let netns = json!({"name": self.hosts[&host].container.name()});
                let request = json!({"network": network, "name": format!("{CONTAINER}-{}", self.hosts[&host].container.name()), "netns": netns});
                let mut request =
                    serde_json::from_value::<EndpointAttach>(request)?.into_request()?;
                request.managed = true;
                self.call(host, |api| async move {
                    api.0
                        .endpoints
                        .attach_container(&api.0.current.runtime()?, request)
                        .await
                })?;
                entry.insert(container_address(&self.hosts[&host])?);
            }
        }
        Ok(())
    }

    /// Fails unless the containers have kept their `addresses`, and every reachable one can send to
    /// every other.
    pub fn check_containers(&self, addresses: &BTreeMap<u8, String>) -> Result<()> {
        let distinct = BTreeSet::from_iter(addresses.values());
        ensure_invariant!(
            distinct.len() == addresses.len(),
            "duplicate address: {addresses:?}"
        );
        let reachable = self.reachable();
        for from in &reachable {
            let host = &self.hosts[from];
            ensure!(
                Some(&container_address(host)?) == addresses.get(from),
                "{} has another address",
                host.name
            );
            for to in reachable.iter().filter(|it| *it != from) {
                check_path(host, &self.hosts[to])
                    .with_context(|| format!("from host {from} to {to}"))?;
            }
        }
        Ok(())
    }

    /// Fails if any kernel has ever allowed cleartext in `network`, or has installed a sending key that
    /// was installed before. The second installation would repeat the nonces.
    pub fn check_history(&self, network: &str) -> Result<()> {
        let was_open = self
            .kernels
            .iter()
            .any(|it| it.lock().cleartext_networks.contains(network));
        ensure_invariant!(!was_open, "network {network} has allowed cleartext");
        let keys = Vec::from_iter(
            self.kernels
                .iter()
                .flat_map(|it| it.lock().sending_keys.clone()),
        );
        ensure!(!keys.is_empty(), "no SA was installed");
        let is_unique = (0..keys.len()).all(|it| !keys[..it].contains(&keys[it]));
        ensure_invariant!(is_unique, "a sending key was installed twice");
        Ok(())
    }
}

fn container_address(host: &Host) -> Result<String> {
    let kernel = host.kernel.lock();
    let mut endpoints = kernel.plan.iter().flat_map(|it| &it.local_endpoints);
    let found = endpoints.find(|it| it.name.starts_with(CONTAINER));
    Ok(found
        .with_context(|| format!("{} has no container", host.name))?
        .addresses[0]
        .0
        .to_string())
}

/// Fails unless `from` would encrypt a packet for the container of `to`, and `to` could decrypt it.
fn check_path(from: &Host, to: &Host) -> Result<()> {
    let (sender, receiver) = (from.kernel.lock(), to.kernel.lock());
    let (out, into) = sender
        .plan
        .as_ref()
        .zip(receiver.plan.as_ref())
        .context("no data plane")?;
    let target = into
        .local_endpoints
        .iter()
        .find(|it| it.name.starts_with(CONTAINER));
    let target = target.context("no container")?;
    ensure!(out.networks.contains_key(&target.vni), "no network");
    let mut remotes = out.remote_endpoints.iter();
    let remote = remotes.find(|it| (it.vni, it.mac) == (target.vni, target.mac));
    ensure!(
        remote.map(|it| it.peer) == Some(into.node.index),
        "the container is unknown"
    );
    let slot = sender
        .transmit
        .get(&into.node.index)
        .context("no outbound SA")?
        .slot;
    let sending = (
        into.node.index,
        SlotKey {
            direction: Direction::Out,
            slot,
        },
    );
    let receiving = (
        out.node.index,
        SlotKey {
            direction: Direction::In,
            slot,
        },
    );
    let lanes = Vec::from_iter(sender.sas.iter().filter(|(it, _)| (it.0, it.1) == sending));
    ensure!(!lanes.is_empty(), "the sending slot has no SA");
    for ((.., lane), (secret, _)) in lanes {
        let inbound = receiver.sas.get(&(receiving.0, receiving.1, *lane));
        ensure!(inbound.is_some_and(|it| it.0 == *secret), "the keys differ");
    }
    Ok(())
}
