//! The small pods that may write to the API server.
//!
//! Root on a Node can use the token of every pod on that Node. The agents run everywhere, so their service account is
//! read-only. The pods with the managers' service account have affinities that keep them off workers.

use std::{fs, path::Path, sync::OnceLock, time::Duration};

use anyhow::{Context as _, Result};
use futures_util::{TryFutureExt as _, future::try_join4};
use overlay_config::Config;
use overlay_handlers::logging::Logging;
use overlay_storage::atomic_file;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{sleep, timeout},
};
use zeroize::Zeroizing;

use crate::{
    NODE_NAME_ENV, RETRY_DELAY,
    bootstrap::{
        keep_manager, label_first_manager, request_first_manager, restrict_bootstrap,
        wait_for_node_uid,
    },
    crash_report::report_crashes,
    kube_api::{client::connect, manager_client::TOKEN_FILE},
    test_pod::adopt_test_pods,
};

/// Where kubelet mounts, and periodically replaces, the token of a pod.
const POD_TOKEN_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";
/// Time limit for the requests of a stopping pod.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the pod that gives its token to the agent, until SIGTERM or SIGINT.
pub fn run_manager_token() -> Result<()> {
    run(async |node, config| {
        let path = config.directories.run.join(TOKEN_FILE);
        let node_uid = OnceLock::new();
        let restrict = async {
            let client = connect().await?;
            let uid = wait_for_node_uid(&client, node).await;
            node_uid.get_or_init(|| uid);
            restrict_bootstrap(client, node).await
        };
        let work = try_join4(
            copy_token(&path),
            report_crashes(node),
            adopt_test_pods(),
            restrict,
        );
        let result = until_signal(work.map_ok(drop)).await;
        atomic_file::remove(&path)?;
        let Some(uid) = node_uid.get() else {
            return result;
        };
        let keep = async { keep_manager(connect().await?, node, uid).await };
        if let Err(error) = timeout(STOP_TIMEOUT, keep)
            .await
            .unwrap_or_else(|it| Err(it.into()))
        {
            tracing::warn!("failed to check for another manager's Node: {error:#}");
        }
        result
    })
}

/// Runs the pod `ovl-bootstrap`, until SIGTERM or SIGINT.
pub fn run_request_manager() -> Result<()> {
    run(async |_, _| until_signal(async { request_first_manager(connect().await?).await }).await)
}

/// Runs the pod `ovl-first-manager`, until SIGTERM or SIGINT.
pub fn run_bootstrap() -> Result<()> {
    run(async |node, _| {
        until_signal(async { label_first_manager(connect().await?, node).await }).await
    })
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
