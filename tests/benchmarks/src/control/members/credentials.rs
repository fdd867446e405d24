//! The identity with which the benchmark connects to an agent.

use std::{net::SocketAddr, sync::Arc};

use anyhow::{Context as _, Result, ensure};
use overlay_cluster::{id::NodeId, identity::node_key::NodeKey, replicated::view::ClusterView};
use overlay_storage::membership::MembershipFiles;
use overlay_transport::{
    control::{
        client::{ControlClient, ControlConnection},
        limits::ClientLimits,
    },
    members::LiveMembers,
    tls::{Tls, TlsIdentity},
};
use rustls::time_provider::DefaultTimeProvider;

use super::{AGENT_NODES, MANAGER};
use overlay_tests::{
    cluster::{self, Cluster, SETTLE_TIMEOUT},
    lab::eventually,
};

#[derive(Clone)]
pub struct Credentials {
    pub key: NodeKey,
    pub certificate: Vec<u8>,
    /// A view that lists only the real agents. All fake nodes share it.
    pub view: Arc<ClusterView>,
}

impl Credentials {
    /// Reads the manager's key, certificate and view from its state directory.
    pub fn of_manager(cluster: &Cluster) -> Result<Self> {
        let files = MembershipFiles::new(&cluster.agent(MANAGER)?.state_dir());
        eventually(SETTLE_TIMEOUT, || {
            let stored = files.load()?.context("no stored membership state")?;
            ensure!(
                stored.view.peers.len() == AGENT_NODES.len() && !stored.view.networks.is_empty(),
                "the manager has not stored its current view"
            );
            Ok(Self {
                key: stored.key,
                certificate: stored.certificate,
                view: Arc::new(stored.view),
            })
        })
    }

    pub fn tls(&self) -> Result<Tls> {
        let own = Arc::new(TlsIdentity::new(self.key.clone(), &self.certificate)?);
        let members = Arc::new(LiveMembers::new(&self.view));
        Ok(Tls::new(own, members, Arc::new(DefaultTimeProvider)))
    }

    /// Connects to the agent of `node`.
    pub async fn connect(&self, node: u32) -> Result<ControlConnection> {
        let client = ControlClient::new(self.tls()?, ClientLimits::default())?;
        let (id, address) = self.agent(node)?;
        Ok(client.connect(address, id).await?)
    }

    /// Returns the ID and the control address of a real node.
    pub fn agent(&self, node: u32) -> Result<(NodeId, SocketAddr)> {
        let mut peers = self.view.peers.iter();
        let (id, peer) = peers
            .find(|(_, peer)| peer.name.as_str() == cluster::node_name(node))
            .context("the agent is missing from the cluster state")?;
        Ok((*id, peer.contact.control))
    }
}
