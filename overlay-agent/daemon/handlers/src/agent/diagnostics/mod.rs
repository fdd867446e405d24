//! The features with which an operator finds the cause of a fault. Each one has a part that serves
//! the local API, and a part that responds to that part's requests on every node.
//!
//! | Command | Serves the API | Responds on each node |
//! |---|---|---|
//! | `--since`, and the web UI's graphs | [`history`] | [`history_recorder`] |
//! | `overlay trace` | [`trace`], [`trace_ends`] | [`trace_steps`] |
//! | `overlay connectivity-test` | [`test_runner`], [`test_run`] | [`test_endpoints`], [`test_checks`] |
//! | `overlay connectivity-test --throughput` | [`test_throughput`] | [`test_loads`] |
//! | `overlay support-bundle` | [`bundle`] | [`bundle`] |
//!
//! Traces and tests send their packets with [`probes`].

mod bundle;
mod history;
mod history_recorder;
mod probes;
mod test_checks;
mod test_endpoints;
mod test_loads;
mod test_run;
mod test_runner;
mod test_throughput;
mod trace;
mod trace_ends;
mod trace_steps;

use std::sync::Arc;

use serde::Serialize;
use serde_json::Value;

pub(super) use self::{
    bundle::{BundleApi, BundleCollector},
    history::HistoryApi,
    test_endpoints::is_test,
    test_runner::TestRunner,
    trace::TraceApi,
};
use overlay_api::{ApiError, Code};
use overlay_diagnostics::overview::{DiagnosticRequest, visibility::Visibility};
use overlay_node_runtime::{NodeRuntime, api_errors as errors};

use self::{
    history_recorder::HistoryRecorder, test_endpoints::TestEndpoints, trace_steps::TraceSteps,
};
use super::{endpoint::api::EndpointApi, status::StatusReporter};

/// Maximum length of a host's or an endpoint's name. It is the limit for a DNS name.
const MAX_NAME_LEN: usize = 253;

/// Responds to the diagnostic requests of all nodes, including this one.
pub struct DiagnosticResponder {
    history: Arc<HistoryRecorder>,
    trace: TraceSteps,
    test: Arc<TestEndpoints>,
    bundle: Arc<BundleCollector>,
}

impl DiagnosticResponder {
    pub(super) fn new(
        status: Arc<StatusReporter>,
        endpoints: Arc<EndpointApi>,
        bundle: Arc<BundleCollector>,
    ) -> Self {
        Self {
            history: Arc::new(HistoryRecorder::new(status.counters.clone())),
            trace: TraceSteps::new(status.clone(), endpoints.resolvers.clone()),
            test: Arc::new(TestEndpoints::new(status, endpoints)),
            bundle,
        }
    }

    /// Spawns the tasks that run while the host is a member of a cluster.
    pub(super) fn start(&self, runtime: &Arc<NodeRuntime>) {
        runtime.spawn(self.history.clone().run(runtime.clone()));
        runtime.spawn(self.test.clone().detach_leftovers(runtime.clone()));
    }

    /// Returns the JSON of a `Result`, so that an error reaches the caller with its code and remedy.
    pub(super) async fn respond(
        &self,
        runtime: &Arc<NodeRuntime>,
        caller: Visibility,
        request: DiagnosticRequest,
    ) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(&match request {
            DiagnosticRequest::History(request) => to_value(self.history.report(&request, caller)),
            DiagnosticRequest::Trace(step) => self.trace.run(runtime, &caller, step).await,
            DiagnosticRequest::Test(_) | DiagnosticRequest::Bundle if caller.is_restricted() => {
                let message = "only a manager may send this request to another node";
                Err(ApiError::new(
                    Code::Forbidden,
                    message,
                    "run the command on a manager",
                ))
            }
            DiagnosticRequest::Test(step) => self.test.run(runtime, step).await,
            DiagnosticRequest::Bundle => self.bundle.diagnostics().await.and_then(to_value),
        })
    }
}

fn to_value(response: impl Serialize) -> Result<Value, ApiError> {
    serde_json::to_value(response).map_err(|error| errors::internal(&error))
}
