//! The contract of a Docker daemon that manages a swarm. It uses a config, a service and a volume named
//! `contract`, and deletes them.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::{Send, expect};
use crate::{cluster::SETTLE_TIMEOUT, lab::eventually};

pub fn check(send: Send<'_>) -> Result<()> {
    let info = get(send, "/info")?["Swarm"].take();
    let swarm = get(send, "/swarm")?;
    ensure!(
        info["LocalNodeState"] == "active" && info["ControlAvailable"] == true,
        "{info}"
    );
    ensure!(swarm["ID"] == info["Cluster"]["ID"] && swarm["JoinTokens"]["Manager"].is_string());
    ensure!(swarm["Spec"]["EncryptionConfig"]["AutoLockManagers"] == false);

    let id = info["NodeID"].as_str().context("no node ID")?;
    let [node] = list(send, "nodes", "id", id)?
        .try_into()
        .ok()
        .context("not one node")?;
    let raft = &node["ManagerStatus"];
    let found = json!([
        node["Spec"]["Role"],
        node["Spec"]["Availability"],
        node["Status"]["State"],
        raft["Reachability"]
    ]);
    ensure!(
        found == json!(["manager", "active", "ready", "reachable"]),
        "{node}"
    );
    let advertised = format!("{}:2377", info["NodeAddr"].as_str().unwrap_or_default());
    ensure!(raft["Addr"] == advertised, "{node}");
    ensure!(get(send, "/info")?["DockerRootDir"].is_string());
    ensure!(list(send, "nodes", "id", "unknown")?.is_empty());

    let all: Vec<Value> = serde_json::from_value(get(send, "/nodes")?)?;
    let leaders = all
        .iter()
        .filter(|it| it["ManagerStatus"]["Leader"] == true);
    ensure!(leaders.count() == 1, "{all:?}");

    check_config(send)?;
    check_message(send, id)
}

fn get(send: Send<'_>, path: &str) -> Result<Value> {
    expect(send, 200, &format!("GET {path}"), "json", &Value::Null)
}

fn list(send: Send<'_>, kind: &str, filter: &str, value: &str) -> Result<Vec<Value>> {
    let path = format!("/{kind}?filters=%7B%22{filter}%22:%5B%22{value}%22%5D%7D");
    Ok(serde_json::from_value::<Option<_>>(get(send, &path)?)?.unwrap_or_default())
}

/// Creates an object and returns its ID. A second object of that name must be refused.
fn create(send: Send<'_>, kind: &str, spec: &Value) -> Result<String> {
    let line = format!("POST /{kind}/create");
    let created = expect(send, 201, &line, "json", spec)?;
    expect(send, 409, &line, "json", spec)?;
    Ok(created["ID"].as_str().context("no ID")?.to_owned())
}

/// Deletes an object, which must be missing afterwards.
fn delete(send: Send<'_>, kind: &str, key: &str) -> Result<()> {
    let line = format!("DELETE /{kind}/{key}");
    let (status, response) = send(&line, "json", &Value::Null)?;
    ensure!(status < 300, "{line}: {response}");
    expect(send, 404, &line, "json", &Value::Null).map(drop)
}

/// The filter `name` matches a prefix, and a listing includes the data.
fn check_config(send: Send<'_>) -> Result<()> {
    let spec = json!({"Name": "contract", "Labels": {"a": "b"}, "Data": "AAEC"});
    let id = create(send, "configs", &spec)?;
    let listed = list(send, "configs", "name", "cont")?;
    ensure!(listed.len() == 1 && listed[0]["Spec"] == spec, "{listed:?}");
    ensure!(list(send, "configs", "name", "tract")?.is_empty());
    delete(send, "configs", &id)
}

/// A node creates a task's volume before it rejects the missing image, and the error names the image.
/// The volume outlives the service.
fn check_message(send: Send<'_>, node: &str) -> Result<()> {
    let (image, labels) = (format!("sha256:{:064}", 0), json!({"secret": "text"}));
    let options = json!({"Labels": labels, "DriverConfig": {"Name": "local"}});
    let mount = json!({"Type": "volume", "Source": "contract", "Target": "/message", "VolumeOptions": options});
    let task = json!({
        "ContainerSpec": {"Image": image, "Mounts": [mount]},
        "Placement": {"Constraints": [format!("node.id=={node}")]},
        "RestartPolicy": {"Condition": "none"},
    });
    let id = create(
        send,
        "services",
        &json!({"Name": "contract", "TaskTemplate": task}),
    )?;
    eventually(SETTLE_TIMEOUT, || {
        let tasks = list(send, "tasks", "service", &id)?;
        let status = &tasks.first().context("no task")?["Status"];
        let names_image = status["Err"].as_str().is_some_and(|it| it.contains(&image));
        ensure!(status["State"] == "rejected" && names_image, "{status}");
        Ok(())
    })?;
    delete(send, "services", &id)?;
    let volumes: Vec<Value> = serde_json::from_value(get(send, "/volumes")?["Volumes"].take())?;
    let volume = volumes
        .iter()
        .find(|it| it["Name"] == "contract")
        .context("no volume")?;
    ensure!(
        json!([volume["Driver"], volume["Scope"], volume["Labels"]])
            == json!(["local", "local", labels])
    );
    delete(send, "volumes", "contract")
}
