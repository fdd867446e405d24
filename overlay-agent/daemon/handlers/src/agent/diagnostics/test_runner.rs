//! The API handlers for the connectivity test.
//!
//! The test runs as a task of a manager's agent, so it cleans up even if the client is killed.

use std::{sync::Arc, time::Duration};

use overlay_api::{
    ApiError, Code, Time,
    connectivity::{ConnectivityRequest, ConnectivityTest, TestPhase},
    node::{Availability, NodeStatus},
    throughput::{Throughput, ThroughputRequest, ThroughputTest},
};
use overlay_cluster::{encryption::EncryptionRequirement, id::NodeId};
use overlay_diagnostics::connectivity::MAX_NODES;
use overlay_node_runtime::NodeRuntime;
use overlay_primitives::text::name_list;
use parking_lot::Mutex;
use rand::seq::SliceRandom as _;
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};

use super::{
    MAX_NAME_LEN,
    test_endpoints::{TEST_LIFETIME, is_test},
    test_run::{TestNode, TestRun},
    test_throughput::{self, ThroughputRun},
};
use crate::agent::{
    cluster::{lookup::visible_networks, nodes},
    network::api::NetworkApi,
    service::api::ServiceApi,
    status::overview::OverviewClient,
};

/// Long enough for a pair whose ESP is blocked to fall back to UDP.
const DEFAULT_RETRY_SECONDS: u32 = 45;
/// With the setup and the last round, this stays below [`TEST_LIFETIME`].
const MAX_RETRY_SECONDS: u32 = 90;
/// The age at which a test's network is a leftover. By then, every node has detached its endpoint.
const LEFTOVER_AGE: Duration = TEST_LIFETIME.saturating_add(Duration::from_secs(40));
const MAX_LISTED_NODES: usize = 8;

pub struct TestRunner {
    pub(super) cluster: OverviewClient,
    pub(super) networks: Arc<NetworkApi>,
    pub(super) services: Arc<ServiceApi>,
    latest: Mutex<Option<LatestTest>>,
}

struct LatestTest {
    /// The sender is dropped when the test's task ends.
    progress: watch::Receiver<ConnectivityTest>,
    throughput: Option<watch::Receiver<Throughput>>,
    cancel: Arc<Notify>,
}

impl LatestTest {
    fn snapshot(&self) -> ConnectivityTest {
        let has_ended = self.progress.has_changed().is_err();
        let mut test = self.progress.borrow().clone();
        if has_ended && test.phase != TestPhase::Finished {
            (test.phase, test.cancelled) = (TestPhase::Finished, true);
        }
        test
    }
}

impl TestRunner {
    pub(in crate::agent) fn new(
        cluster: OverviewClient,
        networks: Arc<NetworkApi>,
        services: Arc<ServiceApi>,
    ) -> Self {
        Self {
            cluster,
            networks,
            services,
            latest: Mutex::default(),
        }
    }

    pub(in crate::agent) fn start_connectivity_test(
        self: &Arc<Self>,
        request: ConnectivityRequest,
    ) -> Result<ConnectivityTest, ApiError> {
        let runtime = self.cluster.current.runtime()?;
        let retry_seconds = request.retry_seconds.unwrap_or(DEFAULT_RETRY_SECONDS);
        if retry_seconds > MAX_RETRY_SECONDS {
            let message =
                format!("failed checks can be repeated for at most {MAX_RETRY_SECONDS} seconds");
            return Err(ApiError::new(
                Code::BadRequest,
                message,
                "specify a shorter time",
            ));
        }
        if request
            .egress
            .as_ref()
            .is_some_and(|it| it.port == 0 || !(1..=MAX_NAME_LEN).contains(&it.host.len()))
        {
            return Err(ApiError::bad_request(&"`egress` needs a host and a port"));
        }
        let mut notes = Vec::new();
        let nodes = select_nodes(&runtime, &request.nodes, &mut notes)?;
        let retry_time = Duration::from_secs(retry_seconds.into());
        self.start(request, nodes, notes, retry_time, None)
    }

    pub(in crate::agent) fn start_throughput_test(
        self: &Arc<Self>,
        request: ThroughputRequest,
    ) -> Result<ConnectivityTest, ApiError> {
        let runtime = self.cluster.current.runtime()?;
        let run = ThroughputRun::new(self.cluster.clone(), &runtime, &request)?;
        let nodes = vec![run.sender.clone(), run.receiver.clone()];
        let request = ConnectivityRequest {
            encrypted: Some(true),
            nodes: request.nodes,
            subnet: request.subnet,
            ..ConnectivityRequest::default()
        };
        self.start(
            request,
            nodes,
            Vec::new(),
            test_throughput::RETRY_TIME,
            Some(run),
        )
    }

    fn start(
        self: &Arc<Self>,
        request: ConnectivityRequest,
        nodes: Vec<TestNode>,
        notes: Vec<String>,
        retry_time: Duration,
        loads: Option<ThroughputRun>,
    ) -> Result<ConnectivityTest, ApiError> {
        let runtime = self.cluster.current.runtime()?;
        let networks = visible_networks(&runtime);
        let kinds = Vec::from_iter(
            networks
                .values()
                .filter(|it| !is_test(&it.labels))
                .map(|it| it.encrypted),
        );
        let is_required = EncryptionRequirement::from_rows(&runtime.view().rows).enabled;
        let test = ConnectivityTest {
            network: format!("connectivity-test-{:06x}", rand::random::<u32>() >> 8),
            encrypted: request
                .encrypted
                .unwrap_or(kinds.is_empty() || kinds.contains(&true) || is_required),
            nodes: nodes.len(),
            notes,
            ..ConnectivityTest::default()
        };
        let mut latest = self.latest.lock();
        if latest
            .as_ref()
            .is_some_and(|it| it.snapshot().phase != TestPhase::Finished)
        {
            let message = "a connectivity test is already running on this manager";
            return Err(ApiError::new(
                Code::Conflict,
                message,
                "wait until it has finished",
            ));
        }
        let ((sender, progress), cancel) = (watch::channel(test.clone()), Arc::new(Notify::new()));
        let run = TestRun::new(self.clone(), runtime.clone(), request, nodes, sender);
        let throughput = loads.as_ref().map(|it| it.results.subscribe());
        runtime.spawn(run.run(retry_time, loads, cancel.clone()));
        *latest = Some(LatestTest {
            progress,
            throughput,
            cancel,
        });
        Ok(test)
    }

    pub(in crate::agent) fn connectivity_test(&self) -> Result<ConnectivityTest, ApiError> {
        self.latest
            .lock()
            .as_ref()
            .map(LatestTest::snapshot)
            .ok_or_else(|| {
                let message = "no connectivity test has run on this node since its agent started";
                ApiError::new(
                    Code::NotFound,
                    message,
                    "run `overlay connectivity-test` on a manager",
                )
            })
    }

    pub(in crate::agent) fn throughput_test(&self) -> Result<ThroughputTest, ApiError> {
        let latest = self.latest.lock();
        let found = latest.as_ref().and_then(|it| {
            let test = it.snapshot();
            let throughput = it.throughput.as_ref()?.borrow().clone();
            Some(ThroughputTest { test, throughput })
        });
        found.ok_or_else(|| {
            ApiError::new(
                Code::NotFound,
                "this node has no results of a throughput test",
                "run `overlay connectivity-test --throughput` on a manager",
            )
        })
    }

    pub(in crate::agent) fn cancel_connectivity_test(&self) -> Result<ConnectivityTest, ApiError> {
        if let Some(test) = &*self.latest.lock() {
            test.cancel.notify_one();
        }
        self.connectivity_test()
    }

    /// Removes the network of a test that could not clean up, once the nodes have detached their endpoints.
    pub(in crate::agent) fn spawn_leftover_removal(self: &Arc<Self>, runtime: &Arc<NodeRuntime>) {
        if runtime
            .view()
            .networks
            .values()
            .any(|it| is_test(&it.labels))
        {
            let (this, node) = (self.clone(), runtime.clone());
            runtime.spawn(async move {
                sleep(LEFTOVER_AGE).await;
                this.remove_leftovers(&node).await;
            });
        }
    }

    /// Removes the networks of old tests. It does nothing on a worker.
    pub(super) async fn remove_leftovers(&self, runtime: &NodeRuntime) {
        let now = overlay_environment::clock::now();
        for network in visible_networks(runtime).into_values() {
            if is_test(&network.labels) && Time(network.created).age(now) >= LEFTOVER_AGE {
                let _retried_by_the_next_test =
                    self.networks.remove_network(network.name.to_string()).await;
            }
        }
    }
}

/// Returns the ID and the name of each node that takes part, and notes the others.
fn select_nodes(
    runtime: &NodeRuntime,
    names: &[String],
    notes: &mut Vec<String>,
) -> Result<Vec<(NodeId, String)>, ApiError> {
    if names.len() > MAX_NODES {
        let message = format!("a test can include at most {MAX_NODES} nodes");
        return Err(ApiError::new(Code::BadRequest, message, "name fewer nodes"));
    }
    let named = names.iter().map(|it| Ok(nodes::find_node(runtime, it)?.id));
    let named: Vec<NodeId> = named.collect::<Result<_, ApiError>>()?;
    let mut all = nodes::list(runtime);
    all.retain(|it| it.status != NodeStatus::Left && (named.is_empty() || named.contains(&it.id)));
    let drained = Vec::from_iter(all.extract_if(.., |it| it.availability == Availability::Drain));
    let names = Vec::from_iter(drained.iter().map(|it| it.name.as_str()));
    if !names.is_empty() {
        let names = name_list::abbreviate(&names, MAX_LISTED_NODES);
        notes.push(format!("drained nodes are not tested: {names}"));
    }
    if all.len() > MAX_NODES {
        notes.push(format!(
            "the test uses a random sample of {MAX_NODES} of the {} nodes",
            all.len()
        ));
        all.shuffle(&mut rand::rng());
        all.truncate(MAX_NODES);
    }
    if all.is_empty() {
        let message = format!(
            "no node can take part in the test, because {}",
            notes.join("; ")
        );
        return Err(ApiError::new(
            Code::Conflict,
            message,
            "activate or upgrade a node",
        ));
    }
    Ok(all
        .into_iter()
        .map(|it| (it.id, it.name.to_string()))
        .collect())
}
