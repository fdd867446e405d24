//! Keeps the routes of the pod network equal to those in the ConfigMap.

use anyhow::Result;
use overlay_handlers::agent::cluster::lookup::{visible_rows, write_rows};
use overlay_primitives::diagnostic::{ProblemCode, REMEDY};
use tokio::time::sleep;

use super::reconfigure::{CHECK_INTERVAL, ConfigMapData};
use crate::{
    cluster::leader_tasks::LeaderTasks,
    decisions::{
        members::member_name,
        routes::{parse_routes, plan},
    },
    problem_warning,
};

const ROUTES_KEY: &str = "routes.yaml";

impl LeaderTasks {
    pub(crate) async fn sync_routes(&self) {
        loop {
            let result = async {
                match self.context.is_leader() {
                    true => {
                        self.apply_routes(self.read_recent_config_map().await?)
                            .await
                    }
                    false => Ok(()),
                }
            };
            self.context.report("routes", result.await);
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// The stored routes stay in effect while the ConfigMap is missing or invalid. The problems are
    /// warnings, because an unready leader would stop a rollout that the routes may be waiting for.
    pub(crate) async fn apply_routes(&self, data: Option<ConfigMapData>) -> Result<()> {
        let (Some(network), Some(data)) = (self.context.pod_network(), data) else {
            return Ok(());
        };
        let code = ProblemCode::KUBERNETES_SYNC_FAILED;
        let text = data.get(ROUTES_KEY).map_or("", String::as_str);
        let configured = parse_routes(text).map_err(|error| {
            let text = format_args!(
                "the configured `routes` are NOT in effect, because they are invalid \
                 ({error:#}){REMEDY}correct the value `routes`"
            );
            problem_warning(code.clone(), text)
        })?;
        let runtime = self.context.agent.current.runtime()?;
        let view = runtime.view();
        let member_of = |node: &str| {
            let name = member_name(node).ok()?;
            let mut members = view.peers.iter();
            members.find(|it| it.1.name == name).map(|it| *it.0)
        };
        let plan = plan(&visible_rows(&runtime), network.vni, &configured, member_of);
        if !plan.write.rows.is_empty()
            && let Err(error) = write_rows(&runtime, plan.write, visible_rows).await
        {
            let text = format_args!(
                "the configured `routes` are NOT in effect: {}{REMEDY}{}",
                error.message, error.remedy
            );
            return Err(problem_warning(code, text));
        }
        if let Some(name) = plan.taken_names.first() {
            let text = format_args!(
                "the configured route {name} is NOT in effect, because an administrator's route has \
                 that name{REMEDY}rename it, or remove the other route with `overlay route rm`"
            );
            return Err(problem_warning(code, text));
        }
        plan.missing_nodes.first().map_or(Ok(()), |node| {
            let text = format_args!(
                "a route lists the Node {} as a router, but that Node is not a member{REMEDY}add \
                 the Node, or correct the value `routes`",
                node.escape_debug()
            );
            Err(problem_warning(code, text))
        })
    }
}
