//! A mock of a swarm manager's Docker API that ignores all filters, and records every change.

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    os::unix::net::{UnixListener, UnixStream},
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::objects;

/// The swarm node of the agent's host.
pub const OWN_NODE: &str = "manager";

pub struct Object {
    /// The first word of the object's path in the API, such as `volumes`.
    pub collection: String,
    pub body: Value,
    pub is_foreign: bool,
}

#[derive(Default)]
pub struct State {
    pub objects: Vec<Object>,
    /// The address that the host advertises in the swarm.
    pub address: String,
    /// Replaces [`OWN_NODE`].
    pub own_node: Option<&'static str>,
    /// Whether the host has not joined the swarm yet.
    pub is_outside_swarm: bool,
    /// Whether a request to create a plugin fails.
    pub is_disk_full: bool,
    /// The requests that have changed an object of the overlay, as `METHOD COLLECTION NAME`.
    pub changes: Vec<String>,
    /// The requests that have changed a foreign object.
    pub harm: Vec<String>,
    /// The number of successful requests to create an object.
    created: u32,
    event_streams: Vec<UnixStream>,
}

/// Serves requests on a background thread until the test process exits.
pub struct UnfilteredDaemon(Arc<Mutex<State>>);

impl UnfilteredDaemon {
    pub fn listen(socket: &Path) -> Result<Self> {
        let listener = UnixListener::bind(socket).context("bind the mock Docker socket")?;
        let state = Arc::<Mutex<State>>::default();
        let shared = Self(state.clone());
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let _client_is_gone = shared.serve(stream);
            }
        });
        Ok(Self(state))
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn serve(&self, mut stream: UnixStream) -> Result<()> {
        let (line, body) = read_request(&stream)?;
        let mut words = line.split([' ', '?']);
        let (method, path) = words.next().zip(words.next()).context("no request")?;
        if path == "/events" {
            stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n")?;
            self.state().event_streams.push(stream);
            return Ok(());
        }
        let (status, body) = match words.next().and_then(|it| it.strip_prefix("name=")) {
            Some(name) if path == "/plugins/create" => self.state().create_plugin(name),
            _ => self.state().respond(method, path, body),
        };
        let body = body.to_string();
        let head = format!("HTTP/1.1 {status} Status\r\nContent-Length: {}", body.len());
        Ok(write!(stream, "{head}\r\nConnection: close\r\n\r\n{body}")?)
    }
}

/// Returns the first line of a request, and its body if that is JSON.
fn read_request(stream: &UnixStream) -> Result<(String, Value)> {
    let mut reader = BufReader::new(stream);
    let lines = reader.by_ref().lines().map_while(Result::ok);
    let head = Vec::from_iter(lines.take_while(|it| !it.is_empty()));
    let length = head
        .iter()
        .find_map(|it| it.strip_prefix("content-length: "));
    let mut body = reader.take(length.map_or(Ok(0), str::parse)?);
    let parsed = serde_json::from_reader(&mut body).unwrap_or_default();
    io::copy(&mut body, &mut io::sink())?;
    Ok((head.into_iter().next().context("no request")?, parsed))
}

impl Object {
    pub fn name(&self) -> &str {
        let name = self.body["Name"].as_str();
        let name = name.or(self.body["Spec"]["Name"].as_str());
        name.unwrap_or_default().trim_start_matches('/')
    }

    /// Docker finds an object by its ID or by its name.
    fn has_key(&self, key: &str) -> bool {
        let name = self.name();
        [&self.body["ID"], &self.body["Id"]]
            .iter()
            .any(|it| **it == *key)
            || name == key
            || name.strip_suffix(":latest") == Some(key)
    }
}

impl State {
    /// Adds an object, and reports an event to all subscribers.
    pub fn add(&mut self, collection: &str, body: Value, is_foreign: bool) {
        self.objects.push(Object {
            collection: collection.to_owned(),
            body,
            is_foreign,
        });
        let streams = &mut self.event_streams;
        streams.retain_mut(|it| it.write_all(b"{\"Type\":\"node\"}\n").is_ok());
    }

    fn find(&self, collection: &str, key: &str) -> Option<usize> {
        let mut all = self.objects.iter();
        all.position(|it| it.collection == collection && it.has_key(key))
    }

    pub fn list(&self, collection: &str) -> Value {
        let all = self.objects.iter().filter(|it| it.collection == collection);
        let summarize = |it: &Object| {
            let mut entry = it.body.clone();
            // A container's entry has only the status of its state.
            if collection == "containers" && it.body["State"].is_object() {
                entry["State"] = it.body["State"]["Status"].clone();
            }
            entry
        };
        all.map(summarize).collect()
    }

    fn respond(&mut self, method: &str, path: &str, body: Value) -> (u16, Value) {
        let swarm = json!({"ID": "swarm", "JoinTokens": {"Manager": "SWMTKN-1"}, "Spec": null});
        match (method, Vec::from_iter(path.split('/').skip(1)).as_slice()) {
            ("GET", ["info"]) if self.is_outside_swarm => {
                let node = json!({"NodeID": "", "LocalNodeState": "inactive"});
                (200, json!({"Name": "node-1", "Swarm": node}))
            }
            ("GET", ["info"]) => {
                let node = json!({
                    "NodeID": self.own_node.unwrap_or(OWN_NODE), "LocalNodeState": "active", "ControlAvailable": true,
                    "NodeAddr": self.address, "Cluster": swarm,
                });
                (200, json!({"Name": "node-1", "Swarm": node}))
            }
            ("GET", ["swarm"]) => (200, swarm),
            ("GET", ["volumes"]) => (200, json!({"Volumes": self.list("volumes")})),
            ("GET", [collection] | [collection, "json"]) => (200, self.list(collection)),
            ("POST", [collection, "create"]) => self.create(collection, body),
            (_, [collection, key, ..]) => match self.find(collection, key) {
                Some(at) if method == "GET" => (200, self.objects[at].body.clone()),
                Some(at) => self.change(method, at),
                None => (404, json!({"message": "no such object"})),
            },
            _ => (404, json!({"message": "no such path"})),
        }
    }

    fn create_plugin(&mut self, name: &str) -> (u16, Value) {
        if self.is_disk_full {
            return (500, json!({"message": "the disk is full"}));
        }
        self.created += 1;
        let mut plugin = objects::plugin("/run/docker/plugins");
        plugin["Id"] = format!("new{}", self.created).into();
        (plugin["Name"], plugin["Enabled"]) = (name.into(), false.into());
        self.changes.push(format!("CREATE plugins {name}"));
        self.add("plugins", plugin, false);
        (201, Value::Null)
    }

    fn create(&mut self, collection: &str, mut spec: Value) -> (u16, Value) {
        let name = spec["Name"].as_str().unwrap_or_default().to_owned();
        if self.find(collection, &name).is_some() {
            return (409, json!({"message": "the name is taken"}));
        }
        self.created += 1;
        let id = format!("new{}", self.created);
        if collection == "services" {
            let task = json!({"ID": id, "ServiceID": id, "Status": {"State": "rejected"}});
            self.add("tasks", task, false);
        }
        if collection == "networks" {
            spec["Scope"] = if spec["Driver"] == "overlay" {
                "swarm"
            } else {
                "local"
            }
            .into();
            spec["Id"] = id.as_str().into();
        } else {
            spec = json!({"ID": id, "Spec": spec});
        }
        self.changes.push(format!("CREATE {collection} {name}"));
        self.add(collection, spec, false);
        (201, json!({"ID": id}))
    }

    fn change(&mut self, method: &str, at: usize) -> (u16, Value) {
        let object = &self.objects[at];
        let request = format!("{method} {} {}", object.collection, object.name());
        match object.is_foreign {
            true => self.harm.push(request),
            false => self.changes.push(request),
        }
        if method == "DELETE" {
            self.objects.remove(at);
        }
        (200, Value::Null)
    }
}
