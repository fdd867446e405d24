//! `overlay ping --all`: checks once whether this node reaches every other node.

use futures_util::{StreamExt as _, stream};
use overlay_api::{
    Code,
    client::{ApiClient, ClientError},
    node::{Node, NodeStatus, PingedPath},
    route::Route,
    status::NetworkKind,
};
use overlay_primitives::text::visible::escape_line;
use serde::Serialize;

use super::{
    CliError, Context, Format, Outcome,
    listing::{join_lines, join_with_commas},
    ping::format_route,
};

/// Maximum number of nodes that are probed at the same time.
const CONCURRENT_PROBES: usize = 8;

#[derive(Debug, Serialize)]
struct NodeResult {
    node: String,
    /// Why the node is not reachable. `None` if it is reachable.
    problem: Option<String>,
    /// Empty if the nodes share no network, so that only gossip shows whether the node is up.
    paths: Vec<PingedPath>,
    /// `None` if the nodes share no network.
    route: Option<Route>,
}

pub async fn run(context: &mut Context, format: Format) -> Result<Outcome, CliError> {
    let client = &context.client;
    let nodes = client.nodes().await?;
    let others = stream::iter(nodes.iter().filter(|node| !node.is_self));
    let results = others.map(|node| probe(client, node));
    let results: Vec<_> = results.buffered(CONCURRENT_PROBES).collect().await;
    let results = results.into_iter().collect::<Result<Vec<_>, _>>()?;
    let line = |it| escape_line(&render(it)).into_owned();
    context.print(format, &results, || join_lines(results.iter().map(line)))?;
    let all_reachable = results.iter().all(|it| it.problem.is_none());
    Ok(Outcome::success_if(all_reachable))
}

async fn probe(client: &ApiClient, node: &Node) -> Result<NodeResult, ClientError> {
    let (paths, route) = match client.ping(node.id).await {
        Ok(ping) => (ping.paths, ping.route),
        // The nodes share no network.
        Err(error) if error.code() == Some(Code::Conflict) => (Vec::new(), None),
        Err(error) => return Err(error),
    };
    Ok(NodeResult {
        node: node.name.to_string(),
        problem: find_problem(node, &paths),
        paths,
        route,
    })
}

fn find_problem(node: &Node, paths: &[PingedPath]) -> Option<String> {
    if node.status != NodeStatus::Ready {
        let reason = node.reason.as_ref().map(|it| format!(": {it}"));
        let reason = reason.unwrap_or_default();
        return Some(format!("its status is {}{reason}", node.status.name()));
    }
    paths.iter().find_map(|path| {
        let kind = path.network.name();
        match (path.latency_microseconds, path.mtu, &path.problem) {
            (Some(_), Some(_), _) => None,
            (Some(_), None, _) => Some(format!("full-size packets are lost on the {kind} path")),
            (None, _, Some(problem)) => Some(format!("{}: {}", problem.message, problem.remedy)),
            (None, _, None) => Some(format!("no response on the {kind} path")),
        }
    })
}

fn render(result: &NodeResult) -> String {
    let node = &result.node;
    let kinds = join_with_commas(result.paths.iter().map(|it| it.network.name()));
    let is_encrypted = result
        .paths
        .iter()
        .any(|it| it.network == NetworkKind::Encrypted);
    let route = result
        .route
        .as_ref()
        .map(|it| format!(", route: {}", format_route(it, is_encrypted)));
    match &result.problem {
        Some(problem) => format!("{node}: NOT REACHABLE: {problem}"),
        None if kinds.is_empty() => format!("{node}: up, but shares no network with this node"),
        None => format!("{node}: reachable ({kinds}){}", route.unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use overlay_api_server::testing::node;
    use overlay_cluster::identity::Role;

    use super::*;

    #[test]
    fn node_is_reachable_only_if_it_is_ready_and_full_size_probes_return() {
        let path = |latency_microseconds, mtu| PingedPath {
            network: NetworkKind::Encrypted,
            latency_microseconds,
            mtu,
            problem: None,
        };
        let mut node = node(2, Role::Worker);
        let working = path(Some(400), Some(1400));
        assert_eq!(find_problem(&node, std::slice::from_ref(&working)), None);
        assert_eq!(
            find_problem(&node, &[working, path(None, None)]).unwrap(),
            "no response on the encrypted path"
        );
        let problem = find_problem(&node, &[path(Some(400), None)]).unwrap();
        assert!(problem.contains("full-size"), "{problem}");
        node.status = NodeStatus::Down;
        assert_eq!(find_problem(&node, &[]).unwrap(), "its status is down");
    }
}
