//! The program in the managed plugin, and the driver that stands in for an agent that is not running.

use std::{fs, future::ready, path::Path};

use anyhow::{Context as _, Result};
use hyper::StatusCode;
use overlay_docker_client::plugin::{AGENT_MOUNT_DIR, PLUGIN_DIR};
use overlay_program::http_server;
use overlay_protocols::docker::{DRIVER, MEDIA_TYPE, RELAY_SOCKET, response};
use tokio::net::{UnixListener, UnixStream};

/// Forwards each connection of the Docker daemon to the agent.
pub async fn run() -> Result<()> {
    let path = Path::new(PLUGIN_DIR).join(format!("{DRIVER}.sock"));
    // Remove the stale socket of a previous run.
    let _absent = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)
        .context("failed to listen for connections from the Docker daemon")?;
    loop {
        let (mut docker, _) = listener
            .accept()
            .await
            .context("failed to accept a connection from the Docker daemon")?;
        tokio::spawn(async move {
            match UnixStream::connect(Path::new(AGENT_MOUNT_DIR).join(RELAY_SOCKET)).await {
                Ok(mut agent) => {
                    // Ignore errors: either side may close the connection at any time.
                    let _result = tokio::io::copy_bidirectional(&mut docker, &mut agent).await;
                }
                Err(error) => {
                    eprintln!("overlay: cannot connect to the agent: {error}");
                    respond_without_agent(docker, "global").await;
                }
            }
        });
    }
}

/// Responds to one call and closes the connection, so that the next call can reach an agent.
pub async fn respond_without_agent(docker: UnixStream, scope: &'static str) {
    http_server::serve_connection(docker, |request| {
        let body = response::without_agent(request.uri().path(), scope);
        ready(http_server::response(
            StatusCode::OK,
            MEDIA_TYPE,
            body.to_string(),
        ))
    })
    .await;
}
