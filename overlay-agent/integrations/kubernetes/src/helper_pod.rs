//! The two small pods that run with the managers' service account.
//!
//! Root on a Node can use the token of every pod on that Node. The agents run everywhere, so their service account is
//! read-only. The helper pods have affinities that keep them off workers while a manager's Node exists.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, Result};
use futures_util::{TryFutureExt as _, future::try_join3};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client};
use overlay_cluster::identity::Role;
use overlay_config::Config;
use overlay_handlers::logging::Logging;
use overlay_storage::atomic_file;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::sleep,
};
use zeroize::Zeroizing;

use super::{
    NODE_NAME_ENV, RETRY_DELAY, api_request, crash_report::report_crashes,
    test_pod::adopt_test_pods,
};
use crate::{
    cluster::founding::find_manager_node,
    kube_api::{
        client::connect,
        manager_client::{ManagerClient, TOKEN_FILE},
        objects::parse_node,
    },
};

/// Where kubelet mounts, and periodically replaces, the token of a pod.
const POD_TOKEN_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";
/// Interval between checks for a Node that may be a manager.
const BOOTSTRAP_INTERVAL: Duration = Duration::from_secs(30);

/// Runs the pod that gives its token to the agent, until SIGTERM or SIGINT.
pub fn run_manager_token() -> Result<()> {
    run(async |node, config| {
        let path = config.directories.run.join(TOKEN_FILE);
        let work = try_join3(copy_token(&path), report_crashes(node), adopt_test_pods());
        let result = until_signal(work.map_ok(drop)).await;
        atomic_file::remove(&path)?;
        result
    })
}

/// Runs the pod that labels the first manager, until SIGTERM or SIGINT.
pub fn run_bootstrap() -> Result<()> {
    run(async |node, _| until_signal(async { bootstrap(connect().await?, node).await }).await)
}

fn run(pod: impl AsyncFnOnce(&str, &Config) -> Result<()>) -> Result<()> {
    let node = std::env::var(NODE_NAME_ENV).with_context(|| {
        format!(
            "this command runs only in the pods of the Helm chart or of overlay.yaml, which set \
                 {NODE_NAME_ENV}"
        )
    })?;
    let config = Config::default();
    let _logging = Logging::start(&config.log)?;
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build()?.block_on(pod(&node, &config))
}

async fn until_signal(work: impl Future<Output = Result<()>>) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        result = work => result,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}

async fn copy_token(path: &Path) -> Result<()> {
    loop {
        let token = fs::read(POD_TOKEN_PATH).map(Zeroizing::new).with_context(|| {
            format!("cannot read {POD_TOKEN_PATH}; install this pod with the Helm chart or overlay.yaml")
        })?;
        if fs::read(path).map(Zeroizing::new).ok().as_ref() != Some(&token) {
            atomic_file::replace(path, &token)?;
            tracing::info!("stored the managers' token in {}", path.display());
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Labels the Node `node` as a manager whenever no Node may be one. Never returns.
pub async fn bootstrap(client: Client, node: &str) -> Result<()> {
    let writer = ManagerClient { client };
    loop {
        match label_first_manager(&writer, node).await {
            Ok(()) => sleep(BOOTSTRAP_INTERVAL).await,
            Err(error) => {
                tracing::warn!("failed to check for a manager Node; retrying: {error:#}");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn label_first_manager(writer: &ManagerClient, node: &str) -> Result<()> {
    if find_manager_node(&writer.client, |_| true).await?.is_some() {
        return Ok(());
    }
    // The scheduler has chosen this Node, so its label `worker` no longer counts.
    let found = api_request(Api::<Node>::all(writer.client.clone()).get(node)).await?;
    let found = parse_node(&found.with_context(|| format!("Node {node} does not exist"))?);
    writer.set_role_label(node, &found, Role::Manager).await?;
    tracing::info!("labelled Node {node} as the first manager");
    Ok(())
}
