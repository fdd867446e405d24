//! Directs the loads of a throughput test from the manager, after the connectivity checks.

use std::{net::IpAddr, time::Duration};

use overlay_api::{
    ApiError, Code,
    node::{Availability, Node, NodeStatus},
    throughput::{Throughput, ThroughputPath, ThroughputRequest},
};
use overlay_cluster::names::SoftwareVersion;
use overlay_diagnostics::{
    connectivity::{
        TestAction, TestStep,
        limit::find_limits,
        load::{LOAD_MILLISECONDS, LOADS, LoadPlan, LoadPorts, LoadSample, LoadStep, measurement},
    },
    overview::DiagnosticRequest,
};
use overlay_node_runtime::NodeRuntime;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::test_run::{STEP_TIMEOUT, TestNode};
use crate::agent::{cluster::nodes, status::overview::OverviewClient};

/// How long failed checks are repeated. With the longest loads, the test stays below
/// [`TEST_LIFETIME`](super::test_endpoints::TEST_LIFETIME).
pub const RETRY_TIME: Duration = Duration::from_secs(30);
const DEFAULT_LOAD_MILLISECONDS: u32 = 2000;
const FIRST_RELEASE: (u32, u32) = (0, 6);

pub struct ThroughputRun {
    cluster: OverviewClient,
    pub sender: TestNode,
    pub receiver: TestNode,
    milliseconds: u32,
    pub results: watch::Sender<Throughput>,
}

impl ThroughputRun {
    pub fn new(
        cluster: OverviewClient,
        runtime: &NodeRuntime,
        request: &ThroughputRequest,
    ) -> Result<Self, ApiError> {
        let milliseconds = request
            .load_milliseconds
            .unwrap_or(DEFAULT_LOAD_MILLISECONDS);
        if !LOAD_MILLISECONDS.contains(&milliseconds) {
            let message = format!("a load cannot last {milliseconds} ms");
            let remedy = "specify a duration from 100ms to 10s";
            return Err(ApiError::new(Code::BadRequest, message, remedy));
        }
        let [sender, receiver] = select_pair(runtime, &request.nodes)?;
        let results = watch::Sender::new(Throughput {
            sender: sender.1.clone(),
            receiver: receiver.1.clone(),
            ..Throughput::default()
        });
        Ok(Self {
            cluster,
            sender,
            receiver,
            milliseconds,
            results,
        })
    }

    /// Measures to the receiver's `endpoint`, and then on the bare link. Returns a note if the bare
    /// link cannot be measured.
    pub async fn run(&self, network: &str, endpoint: IpAddr) -> Result<Option<String>, ApiError> {
        let step = LoadStep::Path(self.receiver.1.clone());
        let path: ThroughputPath = self.query(network, &self.sender, step).await?;
        self.results.send_modify(|it| it.path = Some(path));
        self.run_loads(network, endpoint, false).await?;
        let bare = self.run_loads(network, path.address, true).await;
        self.results.send_modify(|it| it.limits = find_limits(it));
        Ok(bare.err().map(|error| {
            let cause = if path.crosses_nat {
                "the path crosses NAT"
            } else {
                "a firewall may block the receiver's ephemeral TCP or UDP ports"
            };
            format!("{}; {cause}", error.message)
        }))
    }

    async fn run_loads(
        &self,
        network: &str,
        receiver: IpAddr,
        is_bare: bool,
    ) -> Result<(), ApiError> {
        for load in LOADS {
            let plan = LoadPlan {
                load,
                is_bare,
                receiver,
                milliseconds: self.milliseconds,
                sender_token: rand::random(),
                receiver_token: rand::random(),
            };
            self.run_load(network, plan).await.map_err(|error| {
                let path = if is_bare {
                    "the bare link"
                } else {
                    "the encrypted network"
                };
                let message = format!(
                    "cannot measure {} on {path} to {receiver}: {}",
                    load.name().replace('_', " "),
                    error.message
                );
                ApiError::new(error.code, message, error.remedy)
            })?;
        }
        Ok(())
    }

    async fn run_load(&self, network: &str, plan: LoadPlan) -> Result<(), ApiError> {
        let (sender, receiver) = (&self.sender, &self.receiver);
        let ports: LoadPorts = self
            .query(network, receiver, LoadStep::Listen(plan))
            .await?;
        let sent: LoadSample = self
            .query(network, sender, LoadStep::Send(plan, ports))
            .await?;
        let received: LoadSample = self.query(network, receiver, LoadStep::Collect).await?;
        self.results.send_modify(|it| {
            let list = if plan.is_bare {
                &mut it.bare
            } else {
                &mut it.encrypted
            };
            list.push(measurement(plan.load, &sent, &received));
        });
        Ok(())
    }

    async fn query<T: DeserializeOwned>(
        &self,
        network: &str,
        node: &TestNode,
        step: LoadStep,
    ) -> Result<T, ApiError> {
        let request = DiagnosticRequest::Test(TestStep {
            network: network.to_owned(),
            action: TestAction::Load(step),
        });
        self.cluster.query_node(node.0, request, STEP_TIMEOUT).await
    }
}

/// Returns an error if `node` cannot take part.
fn check_node(node: &Node) -> Result<(), ApiError> {
    let release = SoftwareVersion::new(&node.software)
        .ok()
        .and_then(|it| it.release());
    let (reason, remedy) = if release < Some(FIRST_RELEASE) {
        (
            format!("runs release {}", node.software),
            "upgrade that node to 0.6 or later",
        )
    } else if node.availability == Availability::Drain {
        ("is drained".to_owned(), "choose other nodes with `--node`")
    } else {
        return Ok(());
    };
    let message = format!(
        "{} cannot measure throughput, because it {reason}",
        node.name
    );
    Err(ApiError::new(Code::Conflict, message, remedy))
}

/// Returns the sender and the receiver. A single name is the receiver's.
fn select_pair(runtime: &NodeRuntime, names: &[String]) -> Result<[TestNode; 2], ApiError> {
    let invalid = |code| {
        let message = "a throughput test needs exactly two different nodes";
        let remedy =
            "specify `--node SENDER,RECEIVER`, with nodes that `overlay node ls` shows as ready";
        ApiError::new(code, message, remedy)
    };
    if names.len() > 2 {
        return Err(invalid(Code::BadRequest));
    }
    let named = names.iter().map(|it| nodes::find_node(runtime, it));
    let named: Vec<Node> = named.collect::<Result<_, ApiError>>()?;
    let mut pair = nodes::list(runtime);
    pair.retain(|it| it.status == NodeStatus::Ready && named.iter().all(|own| own.id != it.id));
    // An unsuitable node is chosen only for lack of others, so that the error names its fault.
    pair.sort_by_cached_key(|it| (check_node(it).is_err(), !it.is_self, it.name.to_string()));
    pair.truncate(2 - named.len());
    pair.extend(named);
    pair.iter().try_for_each(check_node)?;
    match &pair[..] {
        [sender, receiver] if sender.id != receiver.id => {
            Ok([sender, receiver].map(|it| (it.id, it.name.to_string())))
        }
        [_, _] => Err(invalid(Code::BadRequest)),
        _ => Err(invalid(Code::Conflict)),
    }
}

#[cfg(test)]
mod tests {
    use overlay_api_server::testing::node;
    use overlay_cluster::identity::Role;

    use super::*;

    #[test]
    fn node_of_an_earlier_release_cannot_measure_throughput() {
        let with_release = |software: &str| Node {
            software: software.into(),
            ..node(2, Role::Worker)
        };
        let error = check_node(&with_release("0.5.0")).unwrap_err();
        assert!(error.message.contains("runs release 0.5.0"), "{error:?}");
        assert!(check_node(&with_release("0.6.0")).is_ok());
    }
}
