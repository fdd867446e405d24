//! The objects in the mock swarm. A feature that lists another kind of object adds rows here.

use serde_json::{Value, json};

use super::daemon::OWN_NODE;

/// The objects of other software, each with its collection.
#[rustfmt::skip]
pub fn foreign() -> Vec<(&'static str, Value)> {
    let message = json!({"overlay.swarm-message": "true"});
    let record = json!({"overlay.swarm-record": "state"});
    let reservation = json!({"overlay.reserved": "10.8.0.0/24", "overlay.reserved-for": "c1"});
    vec![
        ("volumes", json!({"Name": "db-data", "Driver": "disks:latest", "Scope": "global", "Labels": {"team": "shop"}})),
        ("volumes", json!({"Name": "ovl-message-0b", "Driver": "disks:latest", "Scope": "global", "Labels": message})),
        ("volumes", json!({"Name": "ovl-message-0c", "Driver": "local", "Scope": "local", "Labels": {}})),
        ("volumes", json!({"Name": "copy", "Driver": "local", "Scope": "local", "Labels": message})),
        ("configs", json!({"ID": "c1", "Spec": {"Name": "nginx-1-0", "Labels": {}, "Data": "eA=="}})),
        ("configs", json!({"ID": "c2", "Spec": {"Name": "ovl-cluster-1-0", "Labels": {}, "Data": "eA=="}})),
        ("configs", json!({"ID": "c3", "Spec": {"Name": "ovl-state-2-0", "Labels": {}, "Data": "eA=="}})),
        ("configs", json!({"ID": "c4", "Spec": {"Name": "copy-of-ovl-state-1-0", "Labels": record, "Data": "eA=="}})),
        ("secrets", json!({"ID": "x1", "Spec": {"Name": "ovl-state-1-0", "Labels": record}})),
        ("services", json!({"ID": "s1", "Spec": {"Name": "web", "Labels": {}}})),
        ("services", json!({"ID": "s2", "Spec": {"Name": "ovl-message-0d", "Labels": {}}})),
        ("services", json!({"ID": "s3", "Spec": {"Name": "ovl-message-broker", "Labels": message}})),
        ("tasks", json!({"ID": "t1", "ServiceID": "s1", "Status": {"State": "rejected"}})),
        ("networks", json!({"Id": "n1", "Name": "bridge", "Driver": "bridge", "Scope": "local"})),
        ("networks", json!({"Id": "n2", "Name": "lab", "Driver": "bridge", "Labels": {"overlay.reserved": "true"}, "Containers": {"k1": {"Name": "job"}}})),
        ("networks", json!({"Id": "n3", "Name": "copy", "Driver": "overlay", "Scope": "swarm", "Labels": reservation})),
        ("networks", json!({"Id": "n4", "Name": "ovl-reserved-10-9-0-0-24", "Driver": "overlay", "Scope": "swarm"})),
        ("networks", json!({"Id": "n5", "Name": "other-tag", "Driver": "ovl:v2", "Scope": "local"})),
        ("containers", failed_container("k1", "job", "bridge")),
        ("plugins", json!({"Id": "p1", "Name": "ovl:v2", "Enabled": true, "Config": {"Entrypoint": ["/net"]}, "Settings": {}})),
        ("images", json!({"Id": "sha256:01", "Labels": {}})),
    ]
}

/// Foreign objects with null, missing or malformed fields.
#[rustfmt::skip]
pub fn odd() -> Vec<(&'static str, Value)> {
    let mut rows = vec![
        ("volumes", json!({"Name": "unlabelled", "Driver": "disks:latest", "Scope": "global", "Labels": null})),
        ("configs", json!({"ID": "c5", "Spec": {"Name": "ovl-state-3-0", "Labels": null, "Data": "not base64"}})),
    ];
    for collection in ["configs", "containers", "images", "networks", "nodes", "plugins", "services", "tasks", "volumes"] {
        let odd = |id: &str, value: Value| {
            let keys = ["Config", "Description", "Driver", "IPAM", "Labels", "Names", "Settings", "Spec", "State", "Status"];
            let identity = ["ID", "Id", "Name"].map(|it| (it, json!(id)));
            Value::from_iter(keys.map(|it| (it, value.clone())).into_iter().chain(identity))
        };
        let objects = [json!(null), json!({}), json!({"Name": null}), odd("null", json!(null)), odd("number", json!(7))];
        rows.extend(objects.map(|it| (collection, it)));
    }
    rows
}

/// The overlay's own objects, as release 0.7 has left them.
#[rustfmt::skip]
pub fn own() -> Vec<(&'static str, Value)> {
    let message = json!({"overlay.swarm-message": "true"});
    vec![
        ("nodes", node(OWN_NODE, "manager")),
        ("plugins", plugin("/run/docker/plugins")),
        ("volumes", json!({"Name": "ovl-message-0a", "Driver": "local", "Scope": "local", "Labels": message})),
        ("services", json!({"ID": "s0", "Spec": {"Name": "ovl-message-0a", "Labels": message}})),
        ("networks", json!({"Id": "n0", "Name": "blue", "Driver": "ovl", "Scope": "local"})),
        ("containers", failed_container("k0", "app", "blue")),
    ]
}

pub fn node(id: &str, role: &str) -> Value {
    let is_manager = role == "manager";
    let plugins = is_manager.then(|| json!([{"Name": "ovl:latest"}]));
    json!({
        "ID": id,
        "Spec": {"Role": role, "Availability": "active", "Labels": null},
        "Description": {"Hostname": id, "Engine": {"Plugins": plugins}},
        "Status": {"State": "ready"},
        "ManagerStatus": is_manager.then(|| json!({"Leader": true, "Reachability": "reachable"})),
    })
}

/// Returns the overlay's plugin, which mounts the directory `source`.
pub fn plugin(source: &str) -> Value {
    json!({
        "Id": "p0", "Name": "ovl:latest", "Enabled": true,
        "Config": {"Entrypoint": ["/overlay", "docker", "relay"]},
        "Settings": {"Mounts": [{"Source": source, "Destination": "/agent"}]},
    })
}

/// Returns a container with a restart policy, whose error contains the name of the driver.
fn failed_container(id: &str, name: &str, network: &str) -> Value {
    json!({
        "Id": id, "Name": name,
        "State": {"Status": "exited", "Running": false, "Error": "plugin \"ovl\" not found"},
        "HostConfig": {"RestartPolicy": {"Name": "always"}},
        "NetworkSettings": {"Networks": {network: {}}},
    })
}
