//! The state of the fake Docker daemons and of their swarms, and the requests that read and change it.

use std::{collections::BTreeMap, path::PathBuf};

use serde_json::{Value, json};

use super::event_log::EventLog;
use crate::{
    host,
    request::{Request, text},
};

/// The name of a CSI volume, which a manager adds to every listing of volumes.
const CSI_VOLUME: &str = "database";

#[derive(Debug, Default)]
pub struct Daemon {
    pub is_running: bool,
    /// The position of the daemon's swarm in [`Docker::swarms`], and the ID of its node.
    pub membership: Option<(usize, String)>,
    pub volumes: BTreeMap<String, Value>,
    pub networks: BTreeMap<String, Value>,
    /// The number of tasks that the daemon rejects before it has created their volumes.
    pub early_rejections: u32,
    /// Whether the daemon never finishes preparing a task.
    pub is_stalled: bool,
    pub events: EventLog,
    /// The `--advertise-addr`, if it is not the host's own address.
    pub advertised: Option<String>,
    pub data_root: PathBuf,
    pub is_plugin_disabled: bool,
    /// Whether the daemon has yet to report its plugin to the swarm.
    pub is_plugin_unreported: bool,
    /// The delays of the responses, by the request's path.
    pub delays: BTreeMap<&'static str, std::time::Duration>,
}

#[derive(Debug)]
pub struct Node {
    pub host: u8,
    pub is_manager: bool,
    /// `--force-new-cluster` removes the other managers from the Raft group, but keeps their role.
    pub is_in_raft: bool,
}

#[derive(Debug, Default)]
pub struct Swarm {
    pub manager_token: String,
    pub has_autolock: bool,
    pub nodes: BTreeMap<String, Node>,
    pub configs: BTreeMap<String, Value>,
    /// Each service has its only task in the extra field `Task`.
    pub services: BTreeMap<String, Value>,
}

#[derive(Debug, Default)]
pub struct Docker {
    pub daemons: BTreeMap<u8, Daemon>,
    pub swarms: Vec<Swarm>,
    /// The requests that have deleted an object of other software.
    pub harm: Vec<String>,
    ids: u32,
}

fn failure(status: u16, message: &str) -> (u16, Value) {
    (status, json!({"message": message}))
}

impl Docker {
    pub fn new_id(&mut self) -> String {
        self.ids += 1;
        format!("{:x<25}", self.ids)
    }

    /// Adds the daemon of `host` to a swarm. The swarm is new if `swarm` is `None`.
    pub fn join(&mut self, host: u8, swarm: Option<usize>, is_manager: bool) -> usize {
        let (id, manager_token) = (self.new_id(), format!("SWMTKN-1-{}", self.new_id()));
        let swarm = swarm.unwrap_or_else(|| {
            self.swarms.push(Swarm {
                manager_token,
                ..Swarm::default()
            });
            self.swarms.len() - 1
        });
        self.swarms[swarm].nodes.insert(
            id.clone(),
            Node {
                host,
                is_manager,
                is_in_raft: is_manager,
            },
        );
        let daemon = self.daemons.entry(host).or_default();
        daemon.membership = Some((swarm, id));
        daemon.events.push("network", "create");
        self.notify_managers();
        swarm
    }

    /// Only the managers of a swarm get the events of its nodes.
    pub fn notify_managers(&mut self) {
        for node in self
            .swarms
            .iter()
            .flat_map(|it| it.nodes.values())
            .filter(|it| it.is_in_raft)
        {
            self.daemons
                .entry(node.host)
                .or_default()
                .events
                .push("node", "update");
        }
    }

    fn is_ready(&self, id: &str, node: &Node) -> bool {
        let daemon = &self.daemons[&node.host];
        daemon.is_running && daemon.membership.as_ref().is_some_and(|it| it.1 == id)
    }

    /// Returns the ID of the leader, unless the swarm has no quorum.
    fn leader(&self, swarm: usize) -> Option<&String> {
        let voters = Vec::from_iter(self.swarms[swarm].nodes.iter().filter(|it| it.1.is_in_raft));
        let ready = Vec::from_iter(voters.iter().filter(|(id, it)| self.is_ready(id, it)));
        (2 * ready.len() > voters.len()).then(|| ready[0].0)
    }

    /// Returns the swarm that `host` manages, even if that has no leader.
    fn managed_by(&self, host: u8) -> Option<usize> {
        let (swarm, id) = self.daemons[&host].membership.as_ref()?;
        self.swarms[*swarm]
            .nodes
            .get(id)?
            .is_in_raft
            .then_some(*swarm)
    }

    /// Handles any request to the daemon of `host`, except one for events.
    pub fn handle(&mut self, host: u8, request: &Request) -> (u16, Value) {
        let (kind, name) = request.path[1..]
            .split_once('/')
            .unwrap_or((&request.path[1..], ""));
        let (id, managed) = (self.new_id(), self.managed_by(host));
        if matches!(kind, "swarm" | "nodes" | "configs" | "services" | "tasks") {
            return match managed {
                Some(swarm) if self.leader(swarm).is_some() => {
                    self.manage(swarm, request, (kind, name), id)
                }
                Some(_) => failure(500, "The swarm does not have a leader."),
                None => failure(503, "This node is not a swarm manager."),
            };
        }
        let plugin = json!({
            "Id": format!("{:064}", 1), "Name": "ovl:latest", "Enabled": !self.daemons[&host].is_plugin_disabled,
            "Config": {"Entrypoint": ["/overlay", "docker", "relay"]},
        });
        let info = self.info(host);
        let daemon = self.daemons.entry(host).or_default();
        match (request.method.as_str(), kind, name) {
            ("GET", "info", _) => (200, info),
            ("GET", "version", _) => (200, json!({"ApiVersion": "1.48"})),
            ("GET", "plugins", "") => (200, json!([plugin])),
            ("GET", "plugins", "ovl:latest/json") => (200, plugin),
            ("GET", "containers" | "images", "json") => (200, json!([])),
            ("GET", "volumes", "") => {
                let csi = managed
                    .map(|_| json!({"Name": CSI_VOLUME, "Driver": "csi", "Scope": "global"}));
                let volumes = daemon.volumes.values().cloned().chain(csi);
                (200, json!({"Volumes": Vec::from_iter(volumes)}))
            }
            ("DELETE", "volumes", CSI_VOLUME) => {
                self.harm.push(request.path.clone());
                (204, Value::Null)
            }
            ("DELETE", "volumes", _) => remove(&mut daemon.volumes, name),
            ("GET", "networks", "") => (200, daemon.networks.values().cloned().collect()),
            ("GET", "networks", _) if daemon.networks.contains_key(name) => {
                (200, daemon.networks[name].clone())
            }
            ("POST", "networks", "create")
                if daemon
                    .networks
                    .values()
                    .any(|it| it["Name"] == request.body["Name"]) =>
            {
                failure(409, "a network with this name already exists")
            }
            ("POST", "networks", "create") => {
                let mut network = request.body.clone();
                // The agent recognizes a Swarm network by the length of its ID.
                let (scope, id) = match network["Driver"] == "overlay" {
                    true => ("swarm", id),
                    false => ("local", format!("{id:0>64}")),
                };
                network["Id"] = id.as_str().into();
                network["Scope"] = scope.into();
                daemon.networks.insert(id.clone(), network);
                (201, json!({"Id": id}))
            }
            ("DELETE", "networks", _) => remove(&mut daemon.networks, name),
            _ => failure(404, "page not found"),
        }
    }

    fn info(&self, host: u8) -> Value {
        let managed = self.managed_by(host);
        let swarm = match &self.daemons[&host].membership {
            None => json!({"NodeID": "", "LocalNodeState": "inactive", "ControlAvailable": false}),
            Some((_, id)) => json!({
                "NodeID": id, "NodeAddr": self.advertised(host), "LocalNodeState": "active",
                "ControlAvailable": managed.is_some(),
                "Cluster": managed.filter(|it| self.leader(*it).is_some()).map(|it| json!({"ID": swarm_id(it)})),
            }),
        };
        json!({"Name": format!("node-{host}"), "DockerRootDir": self.daemons[&host].data_root, "Swarm": swarm})
    }

    fn advertised(&self, host: u8) -> String {
        let advertised = self.daemons[&host].advertised.clone();
        advertised.unwrap_or_else(|| host::address(host).to_string())
    }

    fn manage(
        &mut self,
        swarm: usize,
        request: &Request,
        path: (&str, &str),
        id: String,
    ) -> (u16, Value) {
        let filters: Value = serde_json::from_str(request.parameter("filters")).unwrap_or_default();
        let prefix = |name: &str| text(&filters[name][0]).to_owned();
        let (state, spec) = (&self.swarms[swarm], &request.body);
        let objects = if path.0 == "configs" {
            &state.configs
        } else {
            &state.services
        };
        match (request.method.as_str(), path) {
            ("GET", ("swarm", "")) => (
                200,
                json!({
                    "ID": swarm_id(swarm),
                    "JoinTokens": {"Manager": state.manager_token},
                    "Spec": {"EncryptionConfig": {"AutoLockManagers": state.has_autolock}},
                }),
            ),
            ("GET", ("nodes", "")) => {
                let nodes = state
                    .nodes
                    .iter()
                    .filter(|(id, _)| id.starts_with(&prefix("id")));
                (
                    200,
                    nodes
                        .map(|(id, node)| self.describe(swarm, id, node))
                        .collect(),
                )
            }
            ("GET", ("tasks", "")) => {
                let services = objects
                    .iter()
                    .filter(|(id, _)| id.starts_with(&prefix("service")));
                (200, services.map(|(_, it)| it["Task"].clone()).collect())
            }
            ("GET", (_, "")) => {
                let named = objects
                    .values()
                    .filter(|it| text(&it["Spec"]["Name"]).starts_with(&prefix("name")));
                (200, named.cloned().collect())
            }
            ("POST", (_, "create"))
                if objects
                    .values()
                    .any(|it| it["Spec"]["Name"] == spec["Name"]) =>
            {
                failure(409, "name conflicts with an existing object")
            }
            ("POST", ("configs", "create")) => {
                self.swarms[swarm]
                    .configs
                    .insert(id.clone(), json!({"ID": id, "Spec": spec}));
                (201, json!({"ID": id}))
            }
            ("POST", ("services", "create")) => {
                let task = json!({"ID": id, "ServiceID": id, "Status": self.run_task(swarm, &spec["TaskTemplate"])});
                self.swarms[swarm]
                    .services
                    .insert(id.clone(), json!({"ID": id, "Spec": spec, "Task": task}));
                (201, json!({"ID": id}))
            }
            ("DELETE", ("configs", id)) => remove(&mut self.swarms[swarm].configs, id),
            ("DELETE", ("services", id)) => remove(&mut self.swarms[swarm].services, id),
            _ => failure(404, "page not found"),
        }
    }

    fn describe(&self, swarm: usize, id: &String, node: &Node) -> Value {
        let is_ready = self.is_ready(id, node);
        let raft = json!({
            "Reachability": if is_ready { "reachable" } else { "unreachable" },
            "Leader": self.leader(swarm) == Some(id),
            "Addr": format!("{}:2377", self.advertised(node.host)),
        });
        let plugins = match self.daemons[&node.host].is_plugin_unreported {
            true => json!([]),
            false => json!([{"Name": "ovl:latest"}]),
        };
        json!({
            "ID": id,
            "Spec": {"Role": if node.is_manager { "manager" } else { "worker" }, "Availability": "active"},
            "Description": {"Hostname": format!("node-{}", node.host), "Engine": {"Plugins": plugins}},
            "Status": {"State": if is_ready { "ready" } else { "down" }, "Addr": host::address(node.host)},
            "ManagerStatus": node.is_in_raft.then_some(raft),
        })
    }

    /// Prepares a task whose image does not exist on the node of its constraint. Returns its status.
    fn run_task(&mut self, swarm: usize, template: &Value) -> Value {
        let id = text(&template["Placement"]["Constraints"][0]).replace("node.id==", "");
        let node = self.swarms[swarm]
            .nodes
            .get(&id)
            .filter(|it| self.is_ready(&id, it));
        let Some(daemon) = node.and_then(|it| self.daemons.get_mut(&it.host)) else {
            return json!({"State": "pending"});
        };
        if daemon.is_stalled {
            return json!({"State": "preparing"});
        }
        if let Some(left) = daemon.early_rejections.checked_sub(1) {
            daemon.early_rejections = left;
            return json!({"State": "rejected", "Err": "cannot create a swarm scoped network when swarm is not active"});
        }
        let (container, mount) = (
            &template["ContainerSpec"],
            &template["ContainerSpec"]["Mounts"][0],
        );
        let volume = json!({
            "Name": mount["Source"], "Driver": "local", "Scope": "local", "Labels": mount["VolumeOptions"]["Labels"],
        });
        daemon
            .volumes
            .entry(text(&mount["Source"]).to_owned())
            .or_insert(volume);
        daemon.events.push("volume", "create");
        json!({"State": "rejected", "Err": format!("No such image: {}", text(&container["Image"]))})
    }
}

fn swarm_id(swarm: usize) -> String {
    format!("{swarm:s<25}")
}

fn remove(objects: &mut BTreeMap<String, Value>, key: &str) -> (u16, Value) {
    objects
        .remove(key)
        .map_or_else(|| failure(404, "not found"), |_| (204, Value::Null))
}
