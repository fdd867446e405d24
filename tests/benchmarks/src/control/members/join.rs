//! Joins the fake nodes, and leases the addresses of their endpoints.

use std::{
    net::IpAddr,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, bail};
use overlay_cluster::{
    identity::node_key::NodeKey,
    member::Contact,
    names::{Labels, NodeName, SoftwareVersion},
    replicated::command::{Command, CommandOutcome},
};
use overlay_control::join::{JoinParams, JoiningNode};
use overlay_ebpf::abi::Vni;
use overlay_primitives::{address::family::Family, time::Timestamp};
use serde_json::json;
use tokio::task::JoinSet;

use super::{
    Bench, MANAGER,
    credentials::Credentials,
    fake_node::{FakeNode, control_address, random_ephemeral_key},
    report::Stopwatch,
    undecoded,
    watchers::Watchers,
};

/// Number of nodes that join at the same time. The manager limits the unauthenticated connections
/// per source address, and all fake nodes have the same one.
const CONCURRENT_JOINS: usize = 12;
/// Number of lines that report the progress of the joins.
const PROGRESS_STEPS: usize = 5;

/// The inputs that all joins share.
struct Joiner {
    token: String,
    manager: Credentials,
    vni: Vni,
    endpoints: usize,
    watchers: Option<Watchers>,
}

/// Joins all fake nodes, and prints the times since the start after each fifth of them.
pub fn measure(bench: &Bench<'_>, watchers: Option<&Watchers>) -> Result<Vec<FakeNode>> {
    let joiner = Arc::new(Joiner {
        token: bench.cluster.token(MANAGER, "worker")?,
        manager: bench.manager.clone(),
        vni: bench.vni,
        endpoints: bench.options.member_endpoints as usize,
        watchers: watchers.cloned(),
    });
    let count = bench.count as usize;
    let stopwatch = Stopwatch::start(&bench.cluster)?;
    bench.block_on(async || {
        let (mut waiting, mut running) = (0..bench.count, JoinSet::new());
        let mut nodes = Vec::new();
        loop {
            for number in waiting.by_ref().take(CONCURRENT_JOINS - running.len()) {
                running.spawn(joiner.clone().join(number));
            }
            let Some(node) = running.join_next().await else {
                return Ok(nodes);
            };
            nodes.push(node?.with_context(|| format!("after {} joins", nodes.len()))?);
            let joined = nodes.len();
            if joined == count || joined.is_multiple_of(count.div_ceil(PROGRESS_STEPS)) {
                let mut columns = stopwatch.columns()?;
                columns.push(("joined", json!(joined)));
                columns.extend(watchers.into_iter().flat_map(Watchers::take_columns));
                bench.print("joins and leases", columns);
            }
        }
    })
}

impl Joiner {
    async fn join(self: Arc<Self>, number: u32) -> Result<FakeNode> {
        let key = NodeKey::generate(&mut rand::rng());
        let contact = Contact {
            vteps: [control_address(number).ip()].into_iter().collect(),
            control: control_address(number),
            software: SoftwareVersion::new(env!("CARGO_PKG_VERSION"))?,
        };
        let joining = JoiningNode {
            key: &key,
            name: NodeName::new(format!("member-{number}"))?,
            contact,
            labels: Labels::default(),
        };
        let clock = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let now = Timestamp::from_millis(u64::try_from(clock.as_millis())?);
        let params = JoinParams::new(&self.token, joining, now)?;
        let (_, address) = self.manager.agent(MANAGER)?;
        let grant = undecoded::join(address, params).await?;
        let credentials = Credentials {
            key,
            certificate: grant.certificate,
            view: self.manager.view.clone(),
        };
        if let Some(watchers) = &self.watchers {
            watchers.add(credentials.clone(), grant.version)?;
        }
        let addresses = self.lease_addresses(&credentials).await?;
        Ok(FakeNode {
            number,
            index: grant.index,
            addresses,
            ephemerals: vec![random_ephemeral_key(credentials.view.epochs.current)],
            credentials,
        })
    }

    /// Leases blocks until they have an address for each endpoint. One block may be too small,
    /// because the manager leases smaller blocks as the cluster grows.
    async fn lease_addresses(&self, credentials: &Credentials) -> Result<Vec<IpAddr>> {
        let mut connection = credentials.connect(MANAGER).await?;
        let (mut addresses, mut known) = (Vec::new(), 0);
        while addresses.len() < self.endpoints {
            let lease = Command::LeaseBlock {
                network: self.vni,
                node: credentials.key.node_id(),
                family: Family::V4,
                known,
            };
            let leased = connection.propose(lease, false).await?;
            let CommandOutcome::Leased { blocks } = leased else {
                bail!("unexpected response to a lease request: {leased:?}");
            };
            let block = blocks.first().context("the lease has no address block")?;
            addresses.extend(block.hosts().take(self.endpoints - addresses.len()));
            known += 1;
        }
        connection.close().await;
        Ok(addresses)
    }
}
