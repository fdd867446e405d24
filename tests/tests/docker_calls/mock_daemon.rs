//! A stand-in for an engine's API: it lists the networks that the driver has made.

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

type Networks = Arc<Mutex<BTreeSet<String>>>;

/// Answers until the test ends.
pub struct MockDockerDaemon(Networks);

impl MockDockerDaemon {
    pub fn listen(socket: &Path) -> Result<Self> {
        let listener = UnixListener::bind(socket).context("listen in the place of an engine")?;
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
                // Who asked may have given up.
                let _ignored = write!(
                    &stream,
                    "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
                );
            }
        });
        Ok(Self(networks))
    }

    /// The engine has created the network of this call.
    pub fn add_network(&self, call: &Value) {
        let mut networks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        networks.extend(call["NetworkID"].as_str().map(str::to_owned));
    }

    /// It has removed it.
    pub fn remove_network(&self, call: &Value) {
        let mut networks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        networks.remove(call["NetworkID"].as_str().unwrap_or_default());
    }
}

fn respond(networks: &Networks, request: &str) -> (&'static str, String) {
    let path = request.split(' ').nth(1).unwrap_or_default();
    let networks = networks.lock().unwrap_or_else(PoisonError::into_inner);
    let network = |id: &str| json!({"Name": format!("net-{id}"), "Id": id, "Driver": "ovl", "Scope": "local", "IPAM": {"Driver": "ovl"}});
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
