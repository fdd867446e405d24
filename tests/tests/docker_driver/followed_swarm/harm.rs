//! Tests that the overlay leaves the other objects and the traffic of a real swarm alone, from its
//! installation to its removal. A new feature adds a row to [`OBJECTS`] or to [`STEPS`].

use std::{fs, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{SETTLE_TIMEOUT, previous_release},
    container_hosts::DockerRelease::Newest,
    ensure_invariant,
    lab::eventually,
};
use serde_json::{Value, json};

use super::{
    INIT, uninstall,
    world::{
        Operation::{Join, RestartAgent},
        Role::Worker,
        SWARM_TIMEOUT, World,
    },
};
use crate::{
    docker_driver::{
        container_ip,
        one_cluster_swarm::{docker, get},
    },
    plain_manual::procedure,
};

const MANAGER: u32 = 1;
const WORKER: u32 = 2;

/// A foreign object's host, API path and `docker` command.
type Object = (u32, &'static str, &'static str);

/// A cluster volume needs no CSI plugin here. Docker marks it for deletion, which changes its version.
#[rustfmt::skip]
const OBJECTS: &[Object] = &[
    (MANAGER, "/volumes/db-data", "volume create --driver=disks --type=mount --label=team=shop db-data"),
    (MANAGER, "/volumes/ovl-message-0b", "volume create --driver=disks --type=mount --label=overlay.swarm-message=true ovl-message-0b"),
    (MANAGER, "/volumes/copy", "volume create --label=overlay.swarm-message=true copy"),
    (WORKER, "/volumes/ovl-message-0c", "volume create ovl-message-0c"),
    (MANAGER, "/configs/ovl-cluster-1-0", "config create ovl-cluster-1-0 /etc/passwd"),
    (MANAGER, "/configs/copy-of-ovl-state-1-0", "config create --label=overlay.swarm-record=state copy-of-ovl-state-1-0 /etc/passwd"),
    (MANAGER, "/secrets/ovl-state-1-0", "secret create --label=overlay.swarm-record=state ovl-state-1-0 /etc/passwd"),
    (MANAGER, "/networks/theirs", "network create --driver=overlay theirs"),
    (MANAGER, "/networks/lab", "network create --label=overlay.reserved=true lab"),
    (MANAGER, "/networks/ovl-reserved-10-9-0-0-24", "network create --driver=overlay --subnet=10.9.0.0/24 ovl-reserved-10-9-0-0-24"),
    (MANAGER, "/services/web", "service create -d --no-resolve-image --name=web --mode=global --stop-signal=KILL --network=theirs --endpoint-mode=dnsrr -p=mode=host,published=8000,target=80 box httpd -f -h /bin"),
    (MANAGER, "/services/ovl-message-broker", "service create -d --no-resolve-image --name=ovl-message-broker --label=overlay.swarm-message=true --replicas=0 box true"),
    (MANAGER, "/services/db", "service create -d --no-resolve-image --name=db --replicas=0 --mount=type=cluster,source=db-data,target=/data box true"),
    (MANAGER, "/containers/job/json", "run -d --name=job --network=lab box sleep 3000"),
    (MANAGER, "/plugins/ovl:v2/json", "plugin create ovl:v2 /run/plugin"),
    (MANAGER, "/nodes/node-1", "node update --label-add=overlay.zone=a node-1"),
];

/// Docker lists `"Labels": null` for this volume. It is created late, because an agent that fails to
/// parse the listing cannot delete the other volumes.
const UNLABELLED_VOLUME: Object = (
    MANAGER,
    "/volumes/unlabelled",
    "volume create --driver=disks --type=mount unlabelled",
);

type Step = (&'static str, fn(&mut Swarm) -> Result<()>);

const STEPS: &[Step] = &[
    ("start an agent without a cluster", start_manager),
    ("look for deleted volumes", list_cluster_volumes),
    ("create a volume without labels", |it| {
        it.create(UNLABELLED_VOLUME)
    }),
    (
        "follow the swarm, with a worker of the previous release",
        follow,
    ),
    ("upgrade the worker", upgrade),
    ("use an overlay network", use_network),
    ("kill the agents", kill),
    ("restart the agents", restart),
    ("leave and join", rejoin),
    ("reboot the worker", reboot),
    ("uninstall", remove),
];

struct Swarm {
    world: World,
    /// The foreign objects, each with its state at its creation.
    expected: Vec<(Object, Value)>,
}

impl Swarm {
    fn create(&mut self, object: Object) -> Result<()> {
        docker(&self.world.hosts, object.0, object.2, &[])?;
        // The swarm allocates a network's subnet after the command has returned.
        let state = eventually(SETTLE_TIMEOUT, || {
            let state = self.inspect(object)?;
            ensure!(state["Driver"] != "", "{state}");
            Ok(state)
        })?;
        self.expected.push((object, state));
        Ok(())
    }

    /// Returns the parts of an object that Docker does not change by itself.
    fn inspect(&self, (node, path, _): Object) -> Result<Value> {
        #[rustfmt::skip]
        const KEYS: [&str; 12] = [
            "ID", "Id", "Name", "Driver", "Labels", "Spec", "CreatedAt", "ClusterVolume", "Config",
            "Enabled", "State", "NetworkSettings",
        ];
        let mut object = self.world.hosts.api(node, "GET", path, None)?;
        // A Swarm network's labels change from `null` to `{}` when its first task starts.
        if object["Labels"].is_null() {
            object["Labels"] = json!({});
        }
        Ok(Value::from_iter(KEYS.map(|it| (it, object[it].clone()))))
    }

    fn check_objects(&self) -> Result<()> {
        for (object, expected) in &self.expected {
            let state = match self.inspect(*object) {
                Err(error) if error.to_string().contains("returned 404") => Value::Null,
                inspected => inspected?,
            };
            ensure_invariant!(
                state == *expected,
                "{} was {expected}, and is {state}",
                object.1
            );
        }
        Ok(())
    }

    /// Checks the published port, the names and the VXLAN traffic of Docker's own driver.
    fn check_traffic(&self) -> Result<()> {
        let (hosts, cluster) = (&self.world.hosts, &self.world.cluster);
        for (from, to) in [(MANAGER, WORKER), (WORKER, MANAGER)] {
            let (client, server) = (
                hosts.wait_for_task(from, "web")?,
                hosts.wait_for_task(to, "web")?,
            );
            let address = container_ip(hosts, to, &server, "theirs")?;
            for target in [address.as_str(), "web"] {
                hosts.exec(from, &client, &["ping", "-c1", "-W2", target])?;
            }
            get(cluster, (from, to), "/")?;
        }
        Ok(())
    }

    fn wait_for_members(&self) -> Result<()> {
        eventually(SWARM_TIMEOUT, || self.world.check_members())
    }

    /// Waits until a host's agent has processed the list of volumes.
    fn wait_for_volume_scan(&self, node: u32) -> Result<()> {
        let hosts = &self.world.hosts;
        docker(
            hosts,
            node,
            "volume create --label=overlay.swarm-message=true ovl-message-0a",
            &[],
        )?;
        eventually(SETTLE_TIMEOUT, || {
            let volumes = hosts.api(node, "GET", "/volumes", None)?.to_string();
            ensure!(
                !volumes.contains("\"ovl-message-0a\""),
                "the stale message remains"
            );
            Ok(())
        })
    }
}

fn start_manager(swarm: &mut Swarm) -> Result<()> {
    swarm.world.cluster.agent_mut(MANAGER)?.start()?;
    // The first scan has ended when the second one starts.
    (0..2).try_for_each(|_| swarm.wait_for_volume_scan(MANAGER))
}

fn list_cluster_volumes(swarm: &mut Swarm) -> Result<()> {
    for step in procedure::<2>("../CHANGELOG.md", "CSI volumes of a swarm", &[])? {
        step.check(&swarm.world.hosts.shell(MANAGER, &step.line)?)?;
    }
    Ok(())
}

fn follow(swarm: &mut Swarm) -> Result<()> {
    swarm.wait_for_volume_scan(MANAGER)?;
    let World { hosts, cluster, .. } = &mut swarm.world;
    let worker = cluster.agent_mut(WORKER)?;
    worker.set_release(previous_release().context("OVERLAY_PREVIOUS_BIN is not set")?);
    worker.start()?;
    hosts.enable_swarm(cluster, WORKER)?;
    cluster.overlay(MANAGER, &INIT)?;
    swarm.wait_for_members()
}

fn upgrade(swarm: &mut Swarm) -> Result<()> {
    let cluster = &mut swarm.world.cluster;
    let release = cluster.agent(MANAGER)?.release().to_owned();
    cluster.agent_mut(WORKER)?.restart_with_release(release)?;
    swarm.wait_for_volume_scan(WORKER)
}

fn use_network(swarm: &mut Swarm) -> Result<()> {
    let world = &swarm.world;
    world.manage("plugin inspect ovl")?;
    world.manage("network create --driver=ovl:latest ours")?;
    world.manage("service create -d --no-resolve-image --name=app --mode=global --stop-signal=KILL --network=ours box sleep 3000")?;
    for node in [MANAGER, WORKER] {
        world.hosts.wait_for_task(node, "app")?;
    }
    Ok(())
}

fn kill(swarm: &mut Swarm) -> Result<()> {
    [MANAGER, WORKER]
        .into_iter()
        .try_for_each(|it| swarm.world.cluster.agent_mut(it)?.kill())
}

fn restart(swarm: &mut Swarm) -> Result<()> {
    for node in [MANAGER, WORKER] {
        swarm.world.cluster.agent_mut(node)?.start()?;
    }
    swarm.wait_for_volume_scan(MANAGER)?;
    swarm.world.manage("service rm app")?;
    swarm.wait_for_members()
}

fn rejoin(swarm: &mut Swarm) -> Result<()> {
    swarm
        .world
        .cluster
        .overlay(WORKER, &["leave", "--force", "--yes"])?;
    // A new agent joins without a delay.
    swarm.world.apply(RestartAgent(WORKER))?;
    eventually(SWARM_TIMEOUT, || {
        ensure!(swarm.world.cluster.status(WORKER)?["state"] == "member");
        Ok(())
    })?;
    swarm.wait_for_members()
}

fn reboot(swarm: &mut Swarm) -> Result<()> {
    let World { hosts, cluster, .. } = &mut swarm.world;
    hosts.power_cycle(cluster, WORKER)?;
    cluster.agent_mut(WORKER)?.start()?;
    hosts.start(WORKER, &[])?;
    eventually(SWARM_TIMEOUT, || swarm.check_traffic())?;
    swarm.wait_for_members()
}

fn remove(swarm: &mut Swarm) -> Result<()> {
    let world = &mut swarm.world;
    world.cluster.overlay(MANAGER, &["leave", "--swarm"])?;
    // With this network, the manager would wait until the worker has reported its plugins.
    world.manage("network rm ours")?;
    for node in [WORKER, MANAGER] {
        world
            .cluster
            .overlay(node, &["leave", "--force", "--yes"])?;
        world.cluster.agent_mut(node)?.stop()?;
        uninstall(world, node, "overlay uninstall")?;
        let plugins = docker(&world.hosts, node, "plugin ls --format={{.Name}}", &[])?;
        ensure!(!plugins.contains("ovl:latest"), "{plugins}");
    }
    Ok(())
}

#[test]
fn foreign_objects_and_traffic_survive_every_step() -> Result<()> {
    /// Docker can create its networks again after a change of a node's plugins.
    const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(15);

    let mut world = World::without_agents(2, &[Newest])?;
    world.create_swarm(MANAGER)?;
    world.apply(Join(WORKER, Worker))?;
    let plugin = world.hosts.path(MANAGER, "/run/plugin")?;
    fs::create_dir_all(plugin.join("rootfs"))?;
    let interface = r#"{"socket": "net.sock", "types": ["docker.networkdriver/1.0"]}"#;
    let config = format!(r#"{{"entrypoint": ["/net"], "interface": {interface}}}"#);
    fs::write(plugin.join("config.json"), config)?;

    let mut swarm = Swarm {
        world,
        expected: Vec::new(),
    };
    OBJECTS.iter().try_for_each(|it| swarm.create(*it))?;
    eventually(SWARM_TIMEOUT, || swarm.check_traffic()).context("without the overlay")?;
    for (name, step) in STEPS {
        let result = step(&mut swarm);
        // A change of an object explains a failed step, so it is reported first.
        let result = swarm.check_objects().and(result);
        result
            .and_then(|()| eventually(TRAFFIC_TIMEOUT, || swarm.check_traffic()))
            .with_context(|| format!("{name}\n{}", swarm.world.cluster.diagnostics()))?;
    }
    Ok(())
}
