//! The program in the managed plugin, and the driver that responds while the agent is not running.

use std::{fs, future::poll_fn, path::Path, pin::Pin};

use anyhow::{Context as _, Result};
use hyper::{
    Request, StatusCode,
    body::{Body as _, Incoming},
};
use overlay_server_sockets::http_server;
use serde_json::{Value, json};
use tokio::net::{UnixListener, UnixStream};

use crate::{
    client::plugin::{AGENT_MOUNT_DIR, PLUGIN_DIR},
    protocol::{DRIVER, DriverRequest, MEDIA_TYPE, RELAY_SOCKET, response},
};

const MAX_BODY_BYTES: usize = 1024 * 1024;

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
    respond_once(docker, |path, body| {
        response_without_agent(path, body, scope)
    })
    .await;
}

pub fn response_without_agent(path: &str, body: &[u8], scope: &str) -> Value {
    match DriverRequest::parse(path, body) {
        // A new swarm leader allocates every network again, and rarely retries after an error.
        // Docker replaces the network's options with those in the response.
        Ok(DriverRequest::AllocateNetwork(create)) => json!({ "Options": create.options() }),
        _ => response::without_agent(path, scope),
    }
}

/// Serves one call. `respond` receives the call's path and body.
pub async fn respond_once(docker: UnixStream, respond: impl Fn(&str, &[u8]) -> Value + Copy) {
    http_server::serve_connection(docker, move |request: Request<Incoming>| async move {
        let path = request.uri().path().to_owned();
        let body = read_body(request.into_body()).await;
        let response = respond(&path, &body).to_string();
        http_server::response(StatusCode::OK, MEDIA_TYPE, response)
    })
    .await;
}

/// Returns the start of a body that is too long or incomplete. Parsing then fails.
async fn read_body(mut body: Incoming) -> Vec<u8> {
    let mut bytes = Vec::new();
    while bytes.len() < MAX_BODY_BYTES {
        let Some(Ok(frame)) = poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await else {
            break;
        };
        bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    bytes
}
