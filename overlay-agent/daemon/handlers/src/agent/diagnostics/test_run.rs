//! Runs one connectivity test on a manager: creates the temporary network, directs the nodes, and
//! cleans up.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use ipnet::{IpNet, Ipv4Net};
use overlay_api::{
    ApiError, Code,
    connectivity::{CheckKind, ConnectivityRequest, ConnectivityTest, TestPhase},
    network::{NetworkCreate, SubnetSpec},
    service::ServiceCreate,
};
use overlay_cluster::{id::NodeId, names::NetworkName, network::connectivity::ConnectivityOptions};
use overlay_diagnostics::{
    connectivity::{
        CheckOutcome, CheckResult, TestAction, TestPeer, TestPlan, TestStep, select_peers,
        summary::{NodeResults, count, find_causes, skip_reasons},
    },
    overview::DiagnosticRequest,
};
use overlay_node_runtime::{NodeRuntime, api_errors as errors};
use overlay_primitives::address::subnet::find_free_subnet;
use serde::de::DeserializeOwned;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};

use super::{
    test_endpoints::{TEST_PORT, test_labels},
    test_runner::TestRunner,
    test_throughput::ThroughputRun,
};
use crate::agent::{cluster::lookup::visible_networks, network::route_conflicts::host_routes};

pub const SERVICE_NAME: &str = "test-service";
/// The range for network benchmarks (RFC 2544). The hosts get a route to the temporary subnet, so a
/// subnet from the cluster's pools could hide real machines from them.
const SUBNET_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(198, 18, 0, 0), 15);
/// These prefixes leave two address blocks for each node.
const SUBNET_PREFIX: u8 = 19;
const BLOCK_PREFIX: u8 = 28;
pub const STEP_TIMEOUT: Duration = Duration::from_secs(25);
/// How long the removal of the network waits for gossip to report that the endpoints are detached.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub type TestNode = (NodeId, String);

pub struct TestRun {
    runner: Arc<TestRunner>,
    runtime: Arc<NodeRuntime>,
    request: ConnectivityRequest,
    network: String,
    nodes: Vec<TestNode>,
    progress: watch::Sender<ConnectivityTest>,
    started: Instant,
    results: NodeResults,
}

impl TestRun {
    pub fn new(
        runner: Arc<TestRunner>,
        runtime: Arc<NodeRuntime>,
        request: ConnectivityRequest,
        nodes: Vec<TestNode>,
        progress: watch::Sender<ConnectivityTest>,
    ) -> Self {
        let network = progress.borrow().network.clone();
        Self {
            runner,
            runtime,
            request,
            network,
            nodes,
            progress,
            started: Instant::now(),
            results: NodeResults::new(),
        }
    }

    /// Only the checks and the loads can be cancelled, so that the cleanup knows what exists.
    pub async fn run(
        mut self,
        retry_time: Duration,
        throughput: Option<ThroughputRun>,
        cancel: Arc<Notify>,
    ) {
        let (own, mut attached) = (self.runtime.view().own_name(), Vec::new());
        self.runner.remove_leftovers(&self.runtime).await;
        let mut is_cancelled = false;
        match self.prepare().await {
            Ok(service) => {
                attached = self.attach().await;
                let work = async {
                    self.check(&attached, service, retry_time).await;
                    if let Some(throughput) = &throughput {
                        self.measure(&attached, throughput).await;
                    }
                };
                tokio::select! {
                    biased;
                    () = cancel.notified() => is_cancelled = true,
                    () = work => {}
                }
            }
            Err(error) => self.add(&own, CheckKind::Setup, Err(error)),
        }
        let cleaned = self.clean_up(&attached).await;
        self.add(&own, CheckKind::Cleanup, cleaned);
        self.publish(|test| {
            (test.phase, test.cancelled, test.nodes) =
                (TestPhase::Finished, is_cancelled, self.nodes.len());
            test.nodes_done = test.nodes;
            (test.checks, test.failures) = (count(&self.results), find_causes(&self.results));
            test.notes.extend(skip_reasons(&self.results));
        });
    }

    /// Creates the network and the service. Returns the service's address.
    async fn prepare(&self) -> Result<Ipv4Addr, ApiError> {
        let options = ConnectivityOptions {
            egress: Some(true),
            gateway: true,
            ..ConnectivityOptions::default()
        };
        let subnet = self.choose_subnet().await?;
        let network = NetworkCreate {
            name: NetworkName::new(&self.network).map_err(|it| errors::internal(&it))?,
            vni: None,
            encrypted: self.progress.borrow().encrypted,
            attachable: false,
            replicate: false,
            mtu: None,
            subnets: vec![SubnetSpec {
                subnet,
                gateway: None,
                ip_range: None,
                block_prefix: Some(BLOCK_PREFIX.max(subnet.prefix_len())),
            }],
            rules: Vec::new(),
            labels: options
                .add_to_labels(test_labels(&[])?)
                .map_err(|it| errors::internal(&it))?,
        };
        self.runner.networks.create_network(network).await?;
        let service = ServiceCreate {
            name: SERVICE_NAME.into(),
            network: self.network.clone(),
            ports: vec![
                TEST_PORT
                    .to_string()
                    .parse()
                    .map_err(|it| errors::internal(&it))?,
            ],
            selector: test_labels(&[])?,
            ..ServiceCreate::default()
        };
        match self
            .runner
            .services
            .create_service(service)
            .await?
            .addresses[..]
        {
            [IpAddr::V4(address)] => Ok(address),
            _ => Err(errors::internal(
                &"the temporary service has no IPv4 address",
            )),
        }
    }

    async fn choose_subnet(&self) -> Result<IpNet, ApiError> {
        if let Some(subnet) = self.request.subnet {
            return Ok(subnet.into());
        }
        let networks = visible_networks(&self.runtime);
        let subnets = networks.values().flat_map(|it| it.all_subnets());
        let mut taken = Vec::from_iter(subnets.map(|it| it.net()));
        taken.extend(host_routes().await?.into_iter().map(|(net, _)| net));
        let view = self.runtime.view();
        taken.extend(
            view.peers
                .values()
                .flat_map(|it| it.contact.vteps.iter())
                .map(IpNet::from),
        );
        find_free_subnet(&SUBNET_POOL.into(), SUBNET_PREFIX, &taken).ok_or_else(|| {
            let message = format!("no subnet in {SUBNET_POOL} is free for the temporary network");
            ApiError::new(
                Code::Conflict,
                message,
                "specify an unused subnet with `--subnet`",
            )
        })
    }

    /// Returns the nodes that have attached their endpoints.
    async fn attach(&mut self) -> Vec<(TestNode, TestPeer)> {
        let steps = self.nodes.iter().map(|it| (it.clone(), TestAction::Attach));
        let mut attached = Vec::new();
        for (node, response) in self
            .send::<TestPeer>(TestPhase::Attaching, steps.collect())
            .await
        {
            self.add(&node.1, CheckKind::Setup, response.clone().map(drop));
            if let Ok(peer) = response {
                let peer = TestPeer {
                    node: node.1.clone(),
                    ..peer
                };
                attached.push((node, peer));
            }
        }
        attached.sort_by(|a, b| a.0.1.cmp(&b.0.1));
        attached
    }

    /// Runs the checks on all nodes, and repeats them on the nodes that have failures.
    async fn check(
        &mut self,
        attached: &[(TestNode, TestPeer)],
        service: Ipv4Addr,
        retry_time: Duration,
    ) {
        let addresses = Vec::from_iter(attached.iter().map(|it| it.1.address));
        let waits = attached
            .iter()
            .map(|it| (it.0.clone(), TestAction::Await(addresses.clone())));
        // The checks report a node that does not converge.
        self.send::<()>(TestPhase::Converging, waits.collect())
            .await;
        let step = |(position, (node, _)): (usize, &(TestNode, TestPeer))| {
            let peers = select_peers(position, attached.len()).into_iter();
            let plan = TestPlan {
                peers: peers.map(|it| attached[it].1.clone()).collect(),
                service,
                egress: self.request.egress.clone(),
            };
            (node.clone(), TestAction::Check(plan))
        };
        let mut steps = Vec::from_iter(attached.iter().enumerate().map(step));
        let (deadline, mut phase) = (Instant::now() + retry_time, TestPhase::Checking);
        while !steps.is_empty() {
            for ((_, name), response) in self.send::<Vec<CheckResult>>(phase, steps.clone()).await {
                self.results.remove(&name);
                self.add(
                    &name,
                    CheckKind::Setup,
                    response.as_ref().map(drop).map_err(Clone::clone),
                );
                self.results
                    .entry(name)
                    .or_default()
                    .extend(response.unwrap_or_default());
            }
            steps.retain(|((_, name), _)| {
                self.results[name].iter().any(|it| it.outcome.has_failed())
            });
            if Instant::now() >= deadline {
                return;
            }
            phase = TestPhase::Retrying;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs the loads, unless the checks have found no working, encrypted connection.
    async fn measure(&mut self, attached: &[(TestNode, TestPeer)], throughput: &ThroughputRun) {
        let required = [
            CheckKind::Setup,
            CheckKind::Connection,
            CheckKind::Encryption,
        ];
        let is_broken = (self.results.values().flatten())
            .any(|it| it.outcome.has_failed() && required.contains(&it.check));
        let receiver = attached.iter().find(|it| it.0 == throughput.receiver);
        let Some((_, endpoint)) = receiver.filter(|_| !is_broken) else {
            let note = "throughput is not measured, because a check has failed";
            self.publish(|test| test.notes.push(note.into()));
            return;
        };
        self.publish(|test| test.phase = TestPhase::Checking);
        let result = throughput.run(&self.network, endpoint.address.into()).await;
        match result {
            Ok(note) => self.publish(|test| test.notes.extend(note)),
            Err(error) => self.add(&throughput.sender.1, CheckKind::Connection, Err(error)),
        }
    }

    async fn clean_up(&self, attached: &[(TestNode, TestPeer)]) -> Result<(), ApiError> {
        // A node whose attach failed may have an endpoint too, but it may also be down.
        let mut live = self.runtime.live_nodes();
        live.insert(self.runtime.view().node);
        let has_endpoint =
            |node: &&TestNode| live.contains(&node.0) || attached.iter().any(|it| it.0 == **node);
        let steps = self
            .nodes
            .iter()
            .filter(has_endpoint)
            .map(|it| (it.clone(), TestAction::Detach));
        self.send::<()>(TestPhase::CleaningUp, steps.collect())
            .await;
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        loop {
            match self
                .runner
                .networks
                .remove_network(self.network.clone())
                .await
            {
                Err(error) if error.code == Code::NotFound => return Ok(()),
                Err(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                Err(error) => {
                    let message = format!("cannot remove the temporary network: {}", error.message);
                    let remedy = "none is needed if this manager keeps running: it tries again in about 3 minutes";
                    self.runner.spawn_leftover_removal(&self.runtime);
                    return Err(ApiError::new(error.code, message, remedy));
                }
                Ok(()) => return Ok(()),
            }
        }
    }

    /// Sends the steps concurrently, and publishes the number of responses as they arrive.
    async fn send<T: DeserializeOwned>(
        &self,
        phase: TestPhase,
        steps: Vec<(TestNode, TestAction)>,
    ) -> Vec<(TestNode, Result<T, ApiError>)> {
        self.publish(|test| (test.phase, test.nodes, test.nodes_done) = (phase, steps.len(), 0));
        let mut pending = FuturesUnordered::new();
        for (node, action) in steps {
            let network = self.network.clone();
            let request = DiagnosticRequest::Test(TestStep { network, action });
            pending.push(async move {
                let response = self
                    .runner
                    .cluster
                    .query_node(node.0, request, STEP_TIMEOUT)
                    .await;
                (node, response)
            });
        }
        let mut responses = Vec::new();
        while let Some(response) = pending.next().await {
            responses.push(response);
            self.publish(|test| test.nodes_done += 1);
        }
        responses
    }

    fn add(&mut self, node: &str, check: CheckKind, result: Result<(), ApiError>) {
        let outcome = result.map_or_else(
            |it| CheckOutcome::failed(it.message, it.remedy),
            |()| CheckOutcome::Passed,
        );
        let results = self.results.entry(node.to_owned()).or_default();
        results.push(CheckResult {
            check,
            peer: None,
            outcome,
        });
    }

    fn publish(&self, update: impl FnOnce(&mut ConnectivityTest)) {
        self.progress.send_modify(|test| {
            update(test);
            test.elapsed_milliseconds =
                u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        });
    }
}
