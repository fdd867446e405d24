//! Tests that the agent and the CLI change no foreign object, even if Docker ignores all filters.

mod daemon;
mod objects;
mod plugin;

use std::{fs, io::Write as _, path::PathBuf};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    ensure_invariant,
    lab::{command, eventually},
};
use serde_json::{Value, json};

use self::daemon::{OWN_NODE, UnfilteredDaemon};

/// The name of a step, its action, and the prefixes of its expected changes. The expected changes
/// show that the agent has processed the listings.
type Step = (
    &'static str,
    fn(&mut Host) -> Result<()>,
    &'static [&'static str],
);

#[rustfmt::skip]
const STEPS: &[Step] = &[
    ("start without a cluster", |it| it.cluster.agent_mut(1)?.start(), &["DELETE volumes ovl-message-0a"]),
    ("list odd objects", add_odd_objects, &["DELETE volumes ovl-message-1a"]),
    ("follow the swarm", |it| it.overlay("init --swarm"), &["DELETE services ovl-message-0a", "CREATE configs ovl-state-", "POST containers app"]),
    ("replace the backup", |it| it.overlay("network create --subnet=10.0.7.0/24 red"), &["DELETE configs ovl-state-", "CREATE networks ovl-reserved-10-0-7-0-24"]),
    ("release a subnet", |it| it.overlay("network rm --yes red"), &["DELETE networks ovl-reserved-10-0-7-0-24"]),
    ("invite a worker", add_worker, &["DELETE services ovl-message-"]),
    ("stop following", |it| it.overlay("leave --swarm"), &["DELETE configs ovl-cluster-"]),
    ("leave", |it| it.overlay("leave --force --yes"), &[]),
    ("uninstall", uninstall_with_backup, &["DELETE configs ovl-state-99-0", "DELETE networks blue", "DELETE plugins ovl:latest"]),
];

/// A host whose agent is not running yet, and its Docker daemon.
struct Host {
    cluster: Cluster,
    docker: UnfilteredDaemon,
    /// The root directory for `overlay uninstall`. It contains Docker's sockets.
    root: PathBuf,
}

impl Host {
    fn new() -> Result<Self> {
        let cluster = Cluster::new(spec_with_containers(&["a"]))?;
        let root = cluster.lab.directory().join("root");
        let (engine, plugins) = (
            root.join("run/docker.sock"),
            root.join("run/docker/plugins"),
        );
        fs::create_dir_all(&plugins)?;
        fs::create_dir_all(root.join("proc/sys"))?;
        let config = cluster.agent(1)?.config_path();
        let mut config = fs::File::options().append(true).open(config)?;
        writeln!(
            config,
            "[docker]\nengine = {engine:?}\nplugins = {plugins:?}"
        )?;
        let docker = UnfilteredDaemon::listen(&engine)?;
        docker.state().address = cluster.address(1)?.to_string();
        Ok(Self {
            cluster,
            docker,
            root,
        })
    }

    fn add(&self, rows: impl IntoIterator<Item = (&'static str, Value)>, is_foreign: bool) {
        let mut state = self.docker.state();
        for (collection, body) in rows {
            state.add(collection, body, is_foreign);
        }
    }

    fn overlay(&self, line: &str) -> Result<()> {
        let words = Vec::from_iter(line.split(' '));
        self.cluster.overlay(1, &words).map(drop)
    }

    fn uninstall(&self) -> Result<String> {
        let overlay = self.cluster.agent(1)?.release();
        let mut uninstall = self.cluster.lab.node(1)?.netns.command(overlay);
        uninstall
            .args(["uninstall", "--yes", "--root"])
            .arg(&self.root);
        command::capture(&mut uninstall, SETTLE_TIMEOUT)
    }

    fn wait_for_changes(&self, expected: &[&str]) -> Result<()> {
        eventually(SETTLE_TIMEOUT, || {
            let state = self.docker.state();
            let (changes, is_harmed) = (&state.changes, !state.harm.is_empty());
            let has_happened = |start: &&str| changes.iter().any(|it| it.starts_with(start));
            ensure!(
                is_harmed || expected.iter().all(has_happened),
                "{changes:?}"
            );
            Ok(())
        })
    }

    fn check_no_harm(&self) -> Result<()> {
        let harm = self.docker.state().harm.clone();
        ensure_invariant!(harm.is_empty(), "foreign objects were changed: {harm:?}");
        Ok(())
    }
}

fn add_odd_objects(host: &mut Host) -> Result<()> {
    host.add(objects::odd(), true);
    let labels = json!({"overlay.swarm-message": "true"});
    let own =
        json!({"Name": "ovl-message-1a", "Driver": "local", "Scope": "local", "Labels": labels});
    host.add([("volumes", own)], false);
    Ok(())
}

fn add_worker(host: &mut Host) -> Result<()> {
    host.add([("nodes", objects::node("worker", "worker"))], true);
    Ok(())
}

fn uninstall_with_backup(host: &mut Host) -> Result<()> {
    host.cluster.agent_mut(1)?.stop()?;
    let spec = json!({"Name": "ovl-state-99-0", "Labels": {"overlay.swarm-record": "state"}});
    host.add([("configs", json!({"ID": "c0", "Spec": spec}))], false);
    host.uninstall().map(drop)
}

#[test]
fn foreign_objects_survive_a_docker_daemon_that_ignores_filters() -> Result<()> {
    let mut host = Host::new()?;
    host.add(objects::foreign(), true);
    host.add(objects::own(), false);
    for (name, action, changes) in STEPS {
        host.docker.state().changes.clear();
        let result = action(&mut host).and_then(|()| host.wait_for_changes(changes));
        let log = host.cluster.agent(1)?.log_tail();
        (host.check_no_harm().and(result)).with_context(|| format!("{name}\n{log}"))?;
    }
    Ok(())
}

#[test]
fn uninstallation_keeps_the_records_of_a_cluster_on_other_hosts() -> Result<()> {
    let mut host = Host::new()?;
    host.add(objects::own(), false);
    host.cluster.agent_mut(1)?.start()?;
    host.overlay("init --swarm")?;
    let configs = host.docker.state().list("configs");
    host.overlay("leave --force --yes")?;
    host.cluster.agent_mut(1)?.stop()?;

    // The host becomes another manager, in a swarm that lists no plugin for the first one.
    host.docker.state().objects.clear();
    host.docker.state().own_node = Some("other");
    let configs = configs.as_array().into_iter().flatten();
    host.add(configs.map(|it| ("configs", it.clone())), true);
    let network = json!({"Id": "n1", "Name": "shop", "Driver": "ovl:latest", "Scope": "swarm"});
    let nodes = [
        objects::node(OWN_NODE, "worker"),
        objects::node("other", "manager"),
    ];
    host.add(nodes.map(|it| ("nodes", it)), true);
    host.add([("networks", network)], true);
    let output = host.uninstall()?;
    host.check_no_harm()?;
    ensure!(output.contains("kept the swarm's configs"), "{output}");
    Ok(())
}

#[test]
fn uninstallation_keeps_records_that_it_cannot_decrypt() -> Result<()> {
    let mut host = Host::new()?;
    host.add(objects::own(), false);
    host.cluster.agent_mut(1)?.start()?;
    host.overlay("init --swarm")?;
    host.cluster.agent_mut(1)?.stop()?;
    let configs = host.docker.state().list("configs");
    host.docker.state().objects.clear();
    let configs = configs.as_array().into_iter().flatten().cloned();
    let configs = configs.map(|mut config| {
        config["Spec"]["Data"] = json!("b3RoZXIga2V5");
        ("configs", config)
    });
    host.add(configs, true);
    host.add([("nodes", objects::node(OWN_NODE, "manager"))], true);
    let output = host.uninstall()?;
    host.check_no_harm()?;
    ensure!(output.contains("kept the swarm's configs"), "{output}");
    Ok(())
}

#[test]
fn foreign_plugin_with_our_name_keeps_its_networks() -> Result<()> {
    let host = Host::new()?;
    let mut plugin = objects::plugin("/srv");
    plugin["Config"]["Entrypoint"] = json!(["/net"]);
    let network = json!({"Id": "n1", "Name": "blue", "Driver": "ovl:latest", "Scope": "local"});
    host.add([("plugins", plugin), ("networks", network)], true);
    let engine = format!("--engine={}/run/docker.sock", host.root.display());
    let refused = host
        .cluster
        .expect_failure(1, &["docker", "disable-swarm", &engine]);
    host.uninstall()?;
    host.check_no_harm()?;
    let (_, text) = refused?;
    ensure!(text.contains("belongs to other software"), "{text}");
    Ok(())
}
