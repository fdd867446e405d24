//! Keeps encrypted records in the swarm's config objects, so that the swarm's backup contains them.
//!
//! A config cannot change, and holds at most 500 kB. A record therefore consists of the configs
//! `ovl-KIND-GENERATION-PART`. A write creates the next generation, and then removes the others.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use anyhow::Result;
use overlay_api::{REMEDY, SecretText, cluster::Backup, secret::Blob};
use overlay_cluster::{
    id::{ClusterId, NodeId},
    replicated::view::ViewVersion,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::json;
use zeroize::Zeroizing;

use super::{keys::SwarmKey, messages::Invitation, plan::ManagerNodes};
use crate::client::{DockerClient, follow_queries::ConfigSpec};

/// The label of a record's configs. Its value is [`Record::KIND`].
const LABEL: &str = "overlay.swarm-record";
const MAX_PART_LEN: usize = 400 * 1024;

pub trait Record: Serialize + DeserializeOwned {
    const KIND: &'static str;
}

/// Identifies the cluster that follows the swarm, so that the swarm's managers can join that cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    pub cluster: ClusterId,
    pub incarnation: u32,
    /// The join token for workers.
    pub token: SecretText,
    pub managers: Vec<SocketAddr>,
    pub manager_nodes: ManagerNodes,
    /// The most recently evicted members. One that was offline has no other way to learn of that.
    pub evicted: Vec<NodeId>,
}

impl Record for Directory {
    const KIND: &'static str = "cluster";
}

impl Directory {
    pub fn invitation(&self, key: &SwarmKey, node: &str) -> Invitation {
        Invitation {
            cluster: self.cluster,
            incarnation: self.incarnation,
            token: self.token.clone(),
            managers: self.managers.clone(),
            evicted: self.evicted.clone(),
            secret: key.node_secret(node, self.token.expose()),
        }
    }
}

/// A backup of the cluster state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SavedState {
    pub cluster: ClusterId,
    pub version: ViewVersion,
    pub backup: Backup,
}

impl Record for SavedState {
    const KIND: &'static str = "state";
}

/// The managers whose hosts have lost their state, and can therefore never vote again.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Wiped(pub BTreeSet<NodeId>);

impl Record for Wiped {
    const KIND: &'static str = "wiped";
}

async fn list<T: Record>(docker: &DockerClient) -> Result<Vec<ConfigSpec>> {
    Ok(docker.configs_with(&format!("{LABEL}={}", T::KIND)).await?)
}

/// Returns the generation and the part number in the name of a config.
fn position(config: &ConfigSpec) -> Option<(u64, u64)> {
    let mut numbers = config.name.rsplit('-').map(str::parse);
    let part = numbers.next()?.ok()?;
    Some((numbers.next()?.ok()?, part))
}

/// Returns the newest generation that opens with `key`. An incomplete one fails authentication.
fn decode<T: Record>(configs: &[ConfigSpec], key: &SwarmKey) -> Option<T> {
    let parts = configs
        .iter()
        .filter_map(|it| Some((position(it)?, &it.data.0)));
    let mut generations: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
    for ((generation, _), data) in BTreeMap::from_iter(parts) {
        generations.entry(generation).or_default().extend(data);
    }
    let mut newest_first = generations.values().rev();
    newest_first.find_map(|it| serde_json::from_slice(&key.open(it).ok()?).ok())
}

/// Returns `None` if the swarm has no such record, or if its manager token has changed since.
pub async fn read<T: Record>(docker: &DockerClient, key: &SwarmKey) -> Result<Option<T>> {
    Ok(decode(&list::<T>(docker).await?, key))
}

/// Like [`read`], but also returns the record's newest generation, or 0 if there is none.
pub async fn read_with_generation<T: Record>(
    docker: &DockerClient,
    key: &SwarmKey,
) -> Result<(u64, Option<T>)> {
    let configs = list::<T>(docker).await?;
    Ok((newest(&configs), decode(&configs, key)))
}

fn newest(configs: &[ConfigSpec]) -> u64 {
    configs
        .iter()
        .filter_map(position)
        .max()
        .unwrap_or_default()
        .0
}

/// Replaces a record, and returns its size in bytes. Fails if another host has written the record
/// since the generation `expected`, or is writing it.
pub async fn write<T: Record>(
    docker: &DockerClient,
    key: &SwarmKey,
    record: &T,
    expected: Option<u64>,
) -> Result<usize> {
    let sealed = key.seal(
        &Zeroizing::new(serde_json::to_vec(record)?),
        &mut rand::rng(),
    )?;
    let old = list::<T>(docker).await?;
    require!(
        expected.is_none_or(|it| it == newest(&old)),
        "another manager has just set up a cluster for this swarm{REMEDY}run the command again"
    );
    for (part, data) in sealed.chunks(MAX_PART_LEN).enumerate() {
        let name = format!("ovl-{}-{}-{part}", T::KIND, newest(&old).saturating_add(1));
        let spec = json!({"Name": name, "Labels": {LABEL: T::KIND}, "Data": Blob(data.to_vec())});
        docker.create_object("configs", &spec).await?;
    }
    remove_configs(docker, old).await?;
    Ok(sealed.len())
}

pub async fn remove<T: Record>(docker: &DockerClient) -> Result<()> {
    remove_configs(docker, list::<T>(docker).await?).await
}

/// Removes the records of all kinds.
pub async fn remove_all(docker: &DockerClient) -> Result<()> {
    remove_configs(docker, docker.configs_with(LABEL).await?).await
}

async fn remove_configs(docker: &DockerClient, configs: Vec<ConfigSpec>) -> Result<()> {
    for config in configs {
        docker.remove_object("configs", &config.name).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Record for String {
        const KIND: &'static str = "text";
    }

    #[test]
    fn newest_complete_generation_is_read_in_any_order() {
        let key = SwarmKey::new(&"token".to_owned().into());
        let mut configs = Vec::new();
        for (generation, text) in [(9, "\"old\""), (10, "\"new\"")] {
            let sealed = key.seal(text.as_bytes(), &mut rand::rng()).unwrap();
            configs.extend(sealed.chunks(4).enumerate().map(|(part, data)| ConfigSpec {
                name: format!("ovl-text-{generation}-{part}"),
                data: Blob(data.to_vec()),
            }));
        }
        configs.push(ConfigSpec::default());
        configs.reverse();
        assert_eq!(decode::<String>(&configs, &key).unwrap(), "new");
        configs.remove(1);
        assert_eq!(decode::<String>(&configs, &key).unwrap(), "old");
        let other = SwarmKey::new(&"rotated".to_owned().into());
        assert_eq!(decode::<String>(&configs, &other), None);
    }
}
