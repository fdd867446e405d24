//! Tests an encrypted stack, from the commands of the Docker Swarm quick start to the loss of a manager.

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, previous_release},
    container_hosts::{DockerRelease, wait_for_data_planes},
    ensure_invariant,
    lab::eventually,
    quick_start::QuickStart,
};

use crate::docker_driver::{
    followed_swarm::world::{
        Load,
        Operation::{Destroy, Join, Remove, SetRole},
        PAYLOAD,
        Role::{Manager, Worker},
        World,
    },
    one_cluster_swarm::get,
};
use crate::encrypted_network_change::{Cleartext, update};

const WEB: (&str, &str) = ("shop_web", "shop_default");

/// Deploys the stack with the networks of the quick start's file.
fn deploy(world: &mut World, guide: &QuickStart) -> Result<()> {
    let (_, networks) = guide
        .yaml()?
        .split_once("\nnetworks:")
        .context("the file has no networks")?;
    ensure!(guide.arguments("docker stack deploy ")?.ends_with(" shop"));
    world.deploy(networks)?;
    world.check()
}

/// Runs `work`, and checks that the underlay carries the stack's pages only as ESP. The swarm's own
/// traffic has TLS, so the payload must not appear there either.
fn with_capture(
    world: &mut World,
    min_packets: u64,
    work: impl FnOnce(&mut World) -> Result<()>,
) -> Result<()> {
    let capture = world.cluster.lab.capture()?;
    let result = work(world);
    let wire = capture.stop()?;
    // Check for a leak first, because the runner retries a test after any other error.
    ensure_invariant!(
        wire.count_containing(PAYLOAD.as_bytes()) == 0,
        "the payload is on the wire unencrypted: {result:?}"
    );
    result?;
    wire.check_complete()?;
    ensure!(wire.esp_count() > min_packets, "{}", wire.summary());
    Ok(())
}

#[test]
#[ignore = "repeats a scenario of `tests/orchestrators`: run with --long"]
fn stack_stays_encrypted_while_nodes_leave_join_and_fail() -> Result<()> {
    let mut world = World::new(3, &[DockerRelease::Newest])?;
    world.create_swarm(1)?;
    world.apply(Join(2, Worker))?;
    world.apply(Join(3, Worker))?;
    with_capture(&mut world, 500, |world| {
        world.cluster.overlay(1, &["init", "--swarm"])?;
        deploy(world, &QuickStart::read("swarm"))?;

        // The eviction rotates the keys.
        let (load, epoch) = (
            Load::start(&world.hosts, WEB, 2, 1)?,
            world.cluster.epoch(1)?,
        );
        world.step(&[Remove(3)])?;
        check_port_is_closed(&world.cluster, 3)?;
        world.step(&[Join(3, Manager), SetRole(2, Manager)])?;
        ensure!(world.cluster.epoch(1)? > epoch);
        load.finish(&world.hosts)?;

        let load = Load::start(&world.hosts, WEB, 2, 3)?;
        world.cluster.wait_for_voters(2, 3)?;
        world.step(&[Destroy(1)])?;
        let task = world.hosts.wait_for_task(2, WEB.0)?;
        let page = world.hosts.exec(2, &task, &["wget", "-qO-", "web"])?;
        ensure!(page.starts_with(PAYLOAD), "{page}");
        load.finish(&world.hosts)
    })
}

#[test]
fn stacks_are_encrypted_from_the_start_or_later_without_loss() -> Result<()> {
    let mut guide = QuickStart::read("swarm");
    guide.replace("curl ", "curl -fsSm5 --noproxy * ")?;
    guide.replace("all 2 peers are open", "the only peer is open")?;
    let mut world = World::new(2, &[DockerRelease::Newest])?;
    world.create_swarm(1)?;
    world.apply(Join(2, Worker))?;
    with_capture(&mut world, 100, |world| {
        guide.follow("Create the cluster", &world.cluster, None)?;
        deploy(world, &guide)?;
        guide.follow("Verify", &world.cluster, Some(&world.hosts))?;
        let outside = ["run", "--network=shop_default", "box", "true"];
        let (_, text) = world.hosts.docker_expect_failure(1, &outside)?;
        ensure!(text.contains("not manually attachable"), "{text}");
        Ok(())
    })?;
    remove_stack(&world)?;
    check_running_stack_is_encrypted(&mut world)?;
    world.apply(Remove(2))?;
    check_port_is_closed(&world.cluster, 2)?;
    check_encryption_is_retained(&world)?;
    check_data_path_is_read(&world)
}

fn remove_stack(world: &World) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        world.hosts.remove_swarm_objects(1, "ovl:latest")?;
        let networks = world.cluster.json(1, &["network", "ls"])?;
        ensure!(!networks.to_string().contains(WEB.1), "{networks}");
        Ok(())
    })
}

/// The stack must have been encrypted while it ran.
fn check_encryption_is_retained(world: &World) -> Result<()> {
    let file = "version: '3.8'\nservices: {web: {image: box, deploy: {replicas: 0}}}\n\
                networks: {default: {driver: 'ovl:latest'}}";
    for is_retained in [true, false] {
        remove_stack(world)?;
        if !is_retained {
            world
                .cluster
                .overlay(1, &["network", "forget-encryption", WEB.1])?;
        }
        eventually(SETTLE_TIMEOUT, || world.hosts.deploy(1, "shop", file))?;
        let network = eventually(SETTLE_TIMEOUT, || {
            let networks = world.cluster.json(1, &["network", "ls"])?;
            let mut networks = networks.as_array().into_iter().flatten();
            let found = networks.find(|it| it["name"] == WEB.1);
            found.cloned().context("the cluster lacks the network")
        })?;
        ensure_invariant!(network["encrypted"] == is_retained, "{network}");
    }
    Ok(())
}

/// Docker's API does not show `--data-path-addr`, so the agent depends on the format of a state file.
fn check_data_path_is_read(world: &World) -> Result<()> {
    let (own, other) = (world.cluster.address(1)?, "198.51.100.77");
    world.manage(&format!(
        "swarm init --force-new-cluster --advertise-addr={own} --data-path-addr={other}"
    ))?;
    eventually(SETTLE_TIMEOUT, || {
        let warnings = world.cluster.json(1, &["init", "--swarm"])?["warnings"].to_string();
        ensure!(warnings.contains(other), "{warnings}");
        Ok(())
    })
}

fn check_running_stack_is_encrypted(world: &mut World) -> Result<()> {
    world.deploy("{default: {driver: 'ovl:latest'}}")?;
    world.check()?;
    let task = world.hosts.wait_for_task(2, WEB.0)?;
    let fetch = [
        "sh",
        "-c",
        "for i in $(seq 20); do wget -qO- web; done; ip link",
    ];
    let send = || world.hosts.exec(2, &task, &fetch).map(drop);
    let cleartext = Cleartext::record(&world.cluster.lab, PAYLOAD.as_bytes(), send)?;
    let load = Load::start(&world.hosts, WEB, 2, 1)?;
    let text = update(&world.cluster, "--encrypted --opt=mtu=1400 shop_default")?;
    ensure!(text.contains("Docker's copy of the options"), "{text}");
    let status = |node| world.cluster.status(node);
    cleartext.expect_dropped(&world.cluster.lab, [1, 2], status)?;
    with_capture(world, 50, |world| {
        let output = world.hosts.exec(2, &task, &fetch)?;
        ensure!(
            output.contains(PAYLOAD) && output.contains(" mtu 1400 "),
            "{output}"
        );
        load.finish(&world.hosts)?;
        // New tasks start in the same network, although Docker's options still lack `encrypted`.
        world.manage(&format!("service update --force --detach {}", WEB.0))?;
        eventually(SETTLE_TIMEOUT, || {
            ensure!(world.hosts.wait_for_task(2, WEB.0)? != task);
            Ok(())
        })?;
        world.check()
    })
}

fn check_port_is_closed(cluster: &Cluster, node: u32) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let page = get(cluster, (node, node), "/");
        ensure!(page.is_err(), "a removed node still reaches the tasks");
        Ok(())
    })
}

#[test]
#[ignore = "repeats `docker_driver::swarm_setup` with encryption: run with --long"]
fn stack_stays_encrypted_through_an_upgrade_and_the_adoption() -> Result<()> {
    let old = previous_release().context("OVERLAY_PREVIOUS_BIN is not set")?;
    let mut world = World::new(3, &[DockerRelease::Newest])?;
    let new = world.cluster.agent(1)?.release().to_owned();
    for node in 1..=3 {
        let agent = world.cluster.agent_mut(node)?;
        agent.stop()?;
        agent.set_release(old.clone());
    }
    world.cluster.form(1, &["--vxlan-port=4790"])?;
    wait_for_data_planes(&world.cluster)?;
    (1..=3).try_for_each(|node| world.hosts.enable_swarm(&world.cluster, node))?;
    world.create_swarm(1)?;
    world.apply(Join(2, Worker))?;
    world.apply(Join(3, Worker))?;
    with_capture(&mut world, 500, |world| {
        deploy(world, &QuickStart::read("swarm"))?;
        let load = Load::start(&world.hosts, WEB, 2, 3)?;
        for node in 1..=3 {
            world
                .cluster
                .agent_mut(node)?
                .restart_with_release(new.clone())?;
            world.check()?;
        }
        world.cluster.overlay(1, &["init", "--swarm"])?;
        world.step(&[SetRole(2, Manager), SetRole(3, Manager)])?;
        load.finish(&world.hosts)
    })
}
