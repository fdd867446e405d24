//! Attaches this node's temporary endpoint for a connectivity test, and serves the other nodes'
//! checks on it.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use overlay_api::{ApiError, Code, endpoint::DEFAULT_INTERFACE, service::Service};
use overlay_cluster::{names::Labels, replicated::view::ClusterView};
use overlay_dataplane::desired::{Exposure, NetnsRef};
use overlay_diagnostics::connectivity::{TestAction, TestPeer, TestStep};
use overlay_endpoint::attach::EndpointRequest;
use overlay_kernel::namespaces::netns::Netns;
use overlay_node_runtime::{ConnectionCounts, NodeRuntime, api_errors as errors};
use overlay_policy::identity::NAMESPACE_LABEL;
use overlay_reconciler::probe_netns::create_netns;
use serde_json::Value;
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, UdpSocket},
    sync::Mutex,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{probes, test_checks::TestChecks, test_loads::TestLoads, to_value};
use crate::agent::{
    cluster::lookup::{network_name, vni_by_name},
    endpoint::api::EndpointApi,
    status::StatusReporter,
};

/// The label of a test's network and endpoints.
pub const TEST_LABEL: &str = "overlay.connectivity-test";
/// The TCP and UDP port on which a temporary endpoint responds.
pub const TEST_PORT: u16 = 7;
/// The time after which a node detaches its endpoint by itself, because the manager has failed.
pub const TEST_LIFETIME: Duration = Duration::from_secs(150);
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A namespace of their own keeps the network policies away from the endpoints.
const TEST_NAMESPACE: &str = "overlay-connectivity-test";

pub struct TestEndpoints {
    status: Arc<StatusReporter>,
    endpoints: Arc<EndpointApi>,
    /// The endpoints by their network. The lock makes a detach wait for an attach in progress.
    attached: Mutex<BTreeMap<String, TestEndpoint>>,
}

struct TestEndpoint {
    name: String,
    netns: Arc<Netns>,
    loads: Arc<TestLoads>,
    /// Dropping the set stops the servers.
    _servers: JoinSet<io::Result<()>>,
}

pub fn is_test(labels: &Labels) -> bool {
    labels.get(TEST_LABEL).is_some()
}

pub fn test_labels(more: &[(&str, &str)]) -> Result<Labels, ApiError> {
    let all = [(TEST_LABEL, "true")]
        .into_iter()
        .chain(more.iter().copied());
    Labels::new(all.map(|(key, value)| (key.into(), value.into())).collect())
        .map_err(|it| errors::internal(&it))
}

impl TestEndpoints {
    pub fn new(status: Arc<StatusReporter>, endpoints: Arc<EndpointApi>) -> Self {
        Self {
            status,
            endpoints,
            attached: Mutex::default(),
        }
    }

    pub async fn run(
        self: &Arc<Self>,
        runtime: &Arc<NodeRuntime>,
        step: TestStep,
    ) -> Result<Value, ApiError> {
        let (this, node, network) = (self.clone(), runtime.clone(), step.network);
        // A separate task completes the step even if the manager stops waiting for it.
        let task = tokio::spawn(async move {
            match step.action {
                TestAction::Attach => to_value(this.attach(&node, network).await?),
                TestAction::Detach => to_value(this.detach(&network).await?),
                TestAction::Await(addresses) => {
                    to_value(await_endpoints(&node, &network, &addresses).await?)
                }
                TestAction::Check(plan) => {
                    let (netns, _) = this.find(&network).await?;
                    let checks = TestChecks::new(
                        &node,
                        &this.status,
                        &this.endpoints.resolvers,
                        &network,
                        netns,
                    )?;
                    to_value(checks.run(plan).await?)
                }
                TestAction::Load(step) => {
                    let (_, loads) = this.find(&network).await?;
                    loads.run(&node, &this.status, &network, step).await
                }
            }
        });
        task.await.map_err(|error| errors::internal(&error))?
    }

    async fn find(&self, network: &str) -> Result<(Arc<Netns>, Arc<TestLoads>), ApiError> {
        let attached = self.attached.lock().await;
        let endpoint = attached.get(network).ok_or_else(|| {
            let message =
                "the node has lost its temporary endpoint, probably because its agent restarted";
            ApiError::new(Code::Conflict, message, "repeat the test")
        })?;
        Ok((endpoint.netns.clone(), endpoint.loads.clone()))
    }

    async fn attach(
        self: &Arc<Self>,
        runtime: &Arc<NodeRuntime>,
        network: String,
    ) -> Result<TestPeer, ApiError> {
        let mut attached = self.attached.lock().await;
        let has_network = |view: &ClusterView| {
            (view.networks.values()).any(|it| it.name.as_str() == network && is_test(&it.labels))
        };
        if attached.contains_key(&network) || !runtime.wait_for_view(has_network).await {
            let message = "the node has not received the temporary network from the managers";
            return Err(ApiError::new(
                Code::Unavailable,
                message,
                "run `overlay status` on that node",
            ));
        }
        let view = runtime.view();
        let index = view
            .peers
            .get(&view.node)
            .ok_or_else(ApiError::not_member)?
            .index;
        let (node, name) = (view.own_name(), format!("test-{index}"));
        let netns = Arc::new(create_netns().await.map_err(|it| errors::internal(&it))?);
        let servers = start_servers(&netns, node.clone())
            .await
            .map_err(|it| errors::internal(&it))?;
        let request = endpoint_request(&network, &name, netns.to_ref())?;
        let endpoint = self.endpoints.attach_container(runtime, request).await?;
        attached.insert(
            network.clone(),
            TestEndpoint {
                name: name.clone(),
                loads: Arc::new(TestLoads::new(netns.clone())),
                netns,
                _servers: servers,
            },
        );
        let this = self.clone();
        runtime.spawn(async move {
            sleep(TEST_LIFETIME).await;
            let _retried_at_next_start = this.detach(&network).await;
        });
        match (endpoint.problem, endpoint.addresses.first()) {
            (None, Some(&IpAddr::V4(address))) => Ok(TestPeer {
                node,
                endpoint: name,
                address,
            }),
            (problem, _) => Err(ApiError::new(
                Code::Conflict,
                problem.unwrap_or_default(),
                // The problem's text includes its remedy.
                "",
            )),
        }
    }

    async fn detach(&self, network: &str) -> Result<(), ApiError> {
        // The namespace stays open until the endpoint that refers to its descriptor is gone.
        match self.attached.lock().await.remove(network) {
            Some(endpoint) => {
                endpoint.loads.stop();
                self.endpoints
                    .detach_now(network.to_owned(), endpoint.name.clone())
                    .await
            }
            None => Ok(()),
        }
    }

    /// Detaches the endpoints of a test during which this node stopped.
    pub async fn detach_leftovers(self: Arc<Self>, runtime: Arc<NodeRuntime>) {
        let mut attached = self.attached.lock().await;
        for endpoint in runtime
            .endpoints()
            .into_iter()
            .filter(|it| is_test(&it.labels))
        {
            let network = network_name(&runtime, endpoint.vni);
            if let Err(error) = runtime.detach(&network, &endpoint.name).await {
                tracing::warn!(%error, %network, "failed to detach the endpoint of an interrupted connectivity test");
            }
        }
        attached.clear();
    }
}

/// Returns after [`CONVERGENCE_TIMEOUT`] even if some endpoints or keys are still missing.
async fn await_endpoints(
    runtime: &NodeRuntime,
    network: &str,
    addresses: &[Ipv4Addr],
) -> Result<(), ApiError> {
    let vni = vni_by_name(runtime, network)?;
    let has_endpoints = || {
        runtime.read(|machine| {
            addresses.iter().all(|it| {
                machine
                    .lookup()
                    .endpoint_by_address(vni, (*it).into())
                    .is_some()
            })
        })
    };
    // Listing the backends is expensive, so this condition is polled after the endpoints.
    let has_backends = || {
        let services: Vec<Service> = runtime
            .backends
            .services(&ConnectionCounts::default(), |it| it.network == vni);
        services
            .iter()
            .any(|it| it.backends.len() >= addresses.len())
    };
    let has_keys = || {
        runtime
            .status()
            .peers
            .iter()
            .all(|it| it.transmit.is_some())
    };
    let converge = async {
        for is_ready in [
            &has_endpoints as &(dyn Fn() -> bool + Sync),
            &has_backends,
            &has_keys,
        ] {
            while !is_ready() {
                sleep(POLL_INTERVAL).await;
            }
            runtime.wait_until_applied().await;
        }
    };
    let _checks_report_the_cause = timeout(CONVERGENCE_TIMEOUT, converge).await;
    Ok(())
}

fn endpoint_request(
    network: &str,
    name: &str,
    netns: NetnsRef,
) -> Result<EndpointRequest, ApiError> {
    Ok(EndpointRequest {
        network: network.to_owned(),
        name: name.to_owned(),
        netns,
        interface: DEFAULT_INTERFACE.into(),
        mac: None,
        addresses: Vec::new(),
        all_addresses: false,
        routes: Vec::new(),
        labels: test_labels(&[(NAMESPACE_LABEL, TEST_NAMESPACE)])?,
        exposed: Exposure::default(),
        managed: true,
    })
}

/// Starts a TCP server that sends the node's name, and a UDP server that echoes datagrams.
async fn start_servers(netns: &Netns, node: String) -> anyhow::Result<JoinSet<io::Result<()>>> {
    let bind = async || probes::bind_servers((Ipv4Addr::UNSPECIFIED, TEST_PORT).into());
    let (tcp, udp) = netns.run(bind).await??;
    let (tcp, udp) = (TcpListener::from_std(tcp)?, UdpSocket::from_std(udp)?);
    let mut servers = JoinSet::new();
    servers.spawn(async move {
        loop {
            // The name fits in the socket's buffer, so a client cannot block the server.
            let _client_is_gone = tcp.accept().await?.0.write_all(node.as_bytes()).await;
        }
    });
    servers.spawn(async move {
        let mut buffer = vec![0; u16::MAX.into()];
        loop {
            let (len, client) = udp.recv_from(&mut buffer).await?;
            let _client_retries = udp.send_to(&buffer[..len], client).await;
        }
    });
    Ok(servers)
}
