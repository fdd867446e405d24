//! The API handler for the history of the last hour, which queries the nodes.

use overlay_api::{
    ApiError, Code,
    history::{HISTORY_SECONDS, History, HistoryQuery},
};
use overlay_cluster::id::NodeId;
use overlay_diagnostics::{
    history::{HistoryReport, HistoryRequest, merge::merge},
    overview::{DiagnosticRequest, OverviewRequest, hidden_networks_warning, list_limit},
};
use overlay_node_runtime::OverviewError;

use super::MAX_NAME_LEN;
use crate::agent::{
    cluster::nodes::find_node,
    status::overview::{OverviewClient, network_names, query_problem},
};

pub struct HistoryApi {
    pub(in crate::agent) cluster: OverviewClient,
}

impl HistoryApi {
    pub(in crate::agent) async fn history(&self, query: HistoryQuery) -> Result<History, ApiError> {
        let HistoryQuery {
            seconds,
            node,
            endpoint,
        } = query;
        if !(1..=HISTORY_SECONDS).contains(&seconds) {
            let message = format!("the history does not cover a period of {seconds} seconds");
            let remedy = format!("set `seconds` to a number from 1 to {HISTORY_SECONDS}");
            return Err(ApiError::new(Code::BadRequest, message, remedy));
        }
        if endpoint.as_ref().is_some_and(|it| it.len() > MAX_NAME_LEN) {
            return Err(ApiError::bad_request(
                &"`endpoint` is too long to be a name",
            ));
        }
        let runtime = self.cluster.current.runtime()?;
        let only = node.map(|name| find_node(&runtime, &name)).transpose()?;
        let hosts = only.as_ref().map_or(runtime.view().peers.len(), |_| 1);
        let request = OverviewRequest::Diagnostic(DiagnosticRequest::History(HistoryRequest {
            seconds,
            endpoint,
            max_items: list_limit(hosts),
        }));
        let request = |node: &NodeId| {
            only.as_ref()
                .is_none_or(|it| it.id == *node)
                .then(|| request.clone())
        };
        let responses = self
            .cluster
            .query_all_nodes::<Result<HistoryReport, ApiError>>(&runtime, false, request);
        let (mut reports, mut problems) = (Vec::new(), Vec::new());
        for (node, response) in responses.await? {
            match response.and_then(|it| it.map_err(|error| OverviewError::Failed(error.message))) {
                Ok(report) => reports.push((node.name.to_string(), report)),
                Err(error) => problems.push(query_problem(&runtime, &node, &error)),
            }
        }
        let mut history = merge(seconds, overlay_environment::clock::now(), reports);
        problems.extend(hidden_networks_warning(&network_names(&runtime)));
        history.problems.splice(..0, problems);
        Ok(history)
    }
}
