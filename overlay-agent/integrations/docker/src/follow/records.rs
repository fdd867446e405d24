//! Keeps encrypted records in the swarm's config objects, so that the swarm's backup contains them.
//!
//! A config cannot change, and holds at most 500 kB. A record therefore consists of the configs
//! `ovl-KIND-GENERATION-PART`. A write creates the next generation, reads it back, and then removes
//! the older ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use anyhow::{Context as _, Result, bail};
use overlay_api::{REMEDY, SecretText, cluster::Backup, secret::Blob};
use overlay_cluster::{
    id::{ClusterId, NodeId},
    replicated::view::ViewVersion,
};
use overlay_primitives::ownership::Owned;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::json;
use zeroize::Zeroizing;

use super::{keys::SwarmKey, messages::Invitation, plan::ManagerNodes, state::read_swarm};
use crate::client::{
    DockerClient,
    follow_queries::SwarmConfig,
    ownership::{RECORD_LABEL, RECORD_PREFIX, RecordName, owned},
};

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

/// The configs that have the name of one kind of record.
#[derive(Default)]
struct Listing {
    /// The record's configs, by their generation and part number.
    parts: BTreeMap<(u64, u64), Owned<SwarmConfig>>,
    /// The generations in which a config of other software has taken a name.
    foreign: BTreeSet<u64>,
}

impl Listing {
    async fn read<T: Record>(docker: &DockerClient) -> Result<Self> {
        let prefix = format!("{RECORD_PREFIX}{}-", T::KIND);
        Ok(Self::new(T::KIND, docker.configs_named(&prefix).await?))
    }

    fn new(kind: &str, configs: Vec<SwarmConfig>) -> Self {
        let mut listing = Self::default();
        for config in configs {
            let name = RecordName::parse(&config.spec.name).filter(|it| it.kind == kind);
            let Some(position) = name.map(|it| (it.generation, it.part)) else {
                continue;
            };
            if let Ok(owned) = Owned::check(config, ()) {
                listing.parts.insert(position, owned);
            } else {
                listing.foreign.insert(position.0);
            }
        }
        listing
    }

    /// Returns the newest generation, or 0 if there is none.
    fn newest(&self) -> u64 {
        self.parts.keys().next_back().map_or(0, |it| it.0)
    }

    /// Two concurrent writers choose the same generation, so Docker rejects one of them.
    fn next(&self) -> Option<u64> {
        (self.newest().checked_add(1)?..=u64::MAX).find(|it| !self.foreign.contains(it))
    }

    /// Returns the newest generation that opens with `key`. An incomplete one fails authentication.
    fn decode<T: Record>(&self, key: &SwarmKey) -> Option<(u64, T)> {
        let mut generations: BTreeMap<u64, Vec<u8>> = BTreeMap::new();
        for ((generation, _), config) in &self.parts {
            let data = &config.spec.data.0;
            generations.entry(*generation).or_default().extend(data);
        }
        generations.iter().rev().find_map(|(generation, sealed)| {
            let record = serde_json::from_slice(&key.open(sealed).ok()?).ok()?;
            Some((*generation, record))
        })
    }
}

/// Returns `None` if the swarm has no such record, or if its manager token has changed since.
pub async fn read<T: Record>(docker: &DockerClient, key: &SwarmKey) -> Result<Option<T>> {
    Ok(read_with_generation(docker, key).await?.1)
}

/// Like [`read`], but also returns the record's newest generation, or 0 if there is none.
pub async fn read_with_generation<T: Record>(
    docker: &DockerClient,
    key: &SwarmKey,
) -> Result<(u64, Option<T>)> {
    let listing = Listing::read::<T>(docker).await?;
    Ok((listing.newest(), listing.decode(key).map(|it| it.1)))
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
    let old = Listing::read::<T>(docker).await?;
    require!(
        expected.is_none_or(|it| it == old.newest()),
        "another manager has just set up a cluster for this swarm{REMEDY}run the command again"
    );
    let (kind, generation) = (T::KIND, old.next().context("no generation is left")?);
    for (part, data) in (0..).zip(sealed.chunks(MAX_PART_LEN)) {
        let name = RecordName {
            kind,
            generation,
            part,
        }
        .to_string();
        let spec =
            json!({"Name": name, "Labels": {RECORD_LABEL: kind}, "Data": Blob(data.to_vec())});
        docker.create_object("configs", &spec).await?;
    }
    let new = Listing::read::<T>(docker).await?;
    if new.decode::<T>(key).is_none_or(|it| it.0 < generation) {
        // Each further attempt would otherwise leave another generation.
        let written = new.parts.range((generation, 0)..=(generation, u64::MAX));
        remove_configs(docker, Vec::from_iter(written.map(|it| it.1.clone()))).await?;
        bail!("Docker does not return the configs {RECORD_PREFIX}{kind}-{generation}-* as written");
    }
    remove_configs(docker, old.parts.into_values().collect()).await?;
    Ok(sealed.len())
}

pub async fn remove<T: Record>(docker: &DockerClient) -> Result<()> {
    let listing = Listing::read::<T>(docker).await?;
    remove_configs(docker, listing.parts.into_values().collect()).await
}

/// Returns whether the swarm has records that may describe a cluster that this host has not managed.
pub async fn are_of_other_hosts(docker: &DockerClient) -> Result<bool> {
    let swarm = read_swarm(docker, &docker.swarm_info().await?.node_id).await?;
    let is_own = |node: &Option<String>| node.as_ref() == Some(&swarm.own);
    let has_managed = |it: &Directory| it.manager_nodes.values().any(is_own);
    are_foreign(docker, &swarm.key, has_managed).await
}

/// Returns whether the swarm has a directory that `is_own` rejects. A directory that `key` does not
/// open is foreign too.
pub async fn are_foreign(
    docker: &DockerClient,
    key: &SwarmKey,
    is_own: impl FnOnce(&Directory) -> bool,
) -> Result<bool> {
    let (generation, directory) = read_with_generation::<Directory>(docker, key).await?;
    Ok(generation != 0 && !directory.as_ref().is_some_and(is_own))
}

/// Removes the records of all kinds.
pub async fn remove_all(docker: &DockerClient) -> Result<()> {
    let configs = docker.configs_named(RECORD_PREFIX).await?;
    remove_configs(docker, owned(configs, ())).await
}

async fn remove_configs(docker: &DockerClient, configs: Vec<Owned<SwarmConfig>>) -> Result<()> {
    for config in configs {
        docker.remove_config(&config).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Record for String {
        const KIND: &'static str = "text";
    }

    fn config(name: &str, label: Option<&str>, data: &[u8]) -> SwarmConfig {
        let labels = label.map(|it| json!({RECORD_LABEL: it}));
        let spec = json!({"Name": name, "Labels": labels, "Data": Blob(data.to_vec())});
        serde_json::from_value(json!({"ID": "c", "Spec": spec})).unwrap()
    }

    #[test]
    fn newest_complete_generation_is_read_in_any_order() {
        let key = SwarmKey::new(&"token".to_owned().into());
        let mut configs = Vec::new();
        for (generation, text) in [(9, "\"old\""), (10, "\"new\"")] {
            let sealed = key.seal(text.as_bytes(), &mut rand::rng()).unwrap();
            configs.extend(sealed.chunks(4).enumerate().map(|(part, data)| {
                config(&format!("ovl-text-{generation}-{part}"), Some("text"), data)
            }));
        }
        configs.push(config("ovl-text-10-999", None, b"foreign"));
        configs.reverse();
        let decode = |configs: &[SwarmConfig], key| {
            Listing::new("text", configs.to_vec()).decode::<String>(key)
        };
        assert_eq!(decode(&configs, &key), Some((10, "new".into())));
        configs.remove(1);
        assert_eq!(decode(&configs, &key), Some((9, "old".into())));
        let other = SwarmKey::new(&"rotated".to_owned().into());
        assert_eq!(decode(&configs, &other), None);
    }

    #[test]
    fn next_generation_avoids_the_names_of_foreign_configs() {
        let configs = vec![
            config("ovl-text-1-0", Some("text"), b""),
            config("ovl-text-2-0", None, b""),
            config("ovl-text-3-1", Some("other"), b""),
            config("ovl-text-9-0", None, b""),
        ];
        let listing = Listing::new("text", configs);
        assert_eq!((listing.newest(), listing.next()), (1, Some(4)));
    }
}
