//! A mock of the Docker daemon's API that lists the networks created through the driver.

use std::{
    collections::BTreeSet,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::net::UnixListener,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    thread,
};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

/// The IDs of a network and of the one endpoint that the mock lists in it. The agent removes any
/// other endpoint after a few seconds.
pub const LISTED_ENDPOINT: (&str, &str) = ("0a", "0e");

type Networks = Arc<Mutex<BTreeSet<String>>>;

/// Serves Docker API requests on a background thread until the test process exits.
pub struct MockDockerDaemon(Networks);

impl MockDockerDaemon {
    pub fn listen(socket: &Path) -> Result<Self> {
        let listener = UnixListener::bind(socket).context("bind the mock Docker socket")?;
        let networks = Networks::default();
        let known = networks.clone();
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let mut request = String::new();
                if BufReader::new(&stream).read_line(&mut request).is_err() {
                    continue;
                }
                let (status, body) = respond(&known, &request);
                let length = body.len();
                // The client may already have closed the connection.
                let _ignored = write!(
                    &stream,
                    "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
                );
            }
        });
        Ok(Self(networks))
    }

    /// Records the network of a successful `CreateNetwork` call.
    pub fn add_network(&self, call: &Value) {
        let mut networks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        networks.extend(call["NetworkID"].as_str().map(str::to_owned));
    }

    /// Removes the network of a successful `DeleteNetwork` call.
    pub fn remove_network(&self, call: &Value) {
        let mut networks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        networks.remove(call["NetworkID"].as_str().unwrap_or_default());
    }
}

fn respond(networks: &Networks, request: &str) -> (&'static str, String) {
    let path = request.split(' ').nth(1).unwrap_or_default();
    let networks = networks.lock().unwrap_or_else(PoisonError::into_inner);
    let network = |id: &str| {
        let mut network = json!({"Name": format!("net-{id}"), "Id": id, "Driver": "ovl", "Scope": "local", "IPAM": {"Driver": "ovl"}});
        if id == LISTED_ENDPOINT.0 {
            network["Containers"] = json!({format!("ep-{}", LISTED_ENDPOINT.1): {}});
        }
        network
    };
    let missing = || ("404 Not Found", json!({"message": "not here"}).to_string());
    match path.strip_prefix("/networks") {
        Some("") => {
            let all: Vec<_> = networks.iter().map(|id| network(id)).collect();
            ("200 OK", Value::from(all).to_string())
        }
        Some(id) => match networks.get(id.trim_start_matches('/')) {
            Some(id) => ("200 OK", network(id).to_string()),
            None => missing(),
        },
        None if path.starts_with("/containers/json") => ("200 OK", "[]".to_owned()),
        None => missing(),
    }
}
