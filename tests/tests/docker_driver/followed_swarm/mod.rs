//! Tests a cluster that follows a swarm, with only Docker's commands after `overlay init --swarm`.

mod harm;
mod random;
pub mod world;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::SETTLE_TIMEOUT,
    container_hosts::DockerRelease::{Debian12, Newest},
    lab::{command, eventually},
    manual::Page,
};

use self::world::{
    Operation::{Destroy, ForceNewCluster, Join, Recreate, Reinstall, RotateSwarmToken, SetRole},
    Role::{Manager, Worker},
    SWARM_TIMEOUT, World,
};
use super::one_cluster_swarm::docker;
use crate::plain_manual::procedure;

const INIT: [&str; 2] = ["init", "--swarm"];

fn expect_refusal(world: &World, node: u32, remedy: &str) -> Result<()> {
    let (status, text) = world.cluster.expect_failure(node, &INIT)?;
    ensure!(status == 1 && text.contains(remedy), "{status}: {text}");
    Ok(())
}

#[test]
fn only_nodes_of_the_swarm_join_and_roles_follow() -> Result<()> {
    let mut world = World::new(2, &[Newest, Debian12])?;
    expect_refusal(&world, 1, "docker swarm init")?;
    world.create_swarm(1)?;
    let created = world.cluster.cli_json(1, &INIT)?;
    let again = world.cluster.cli_json(1, &INIT)?;
    ensure!(created["is_new"] == true && again["is_new"] == false);
    ensure!(created["cluster"] == again["cluster"] && again["members"][0] == "node-1");

    for role in ["worker", "manager"] {
        let refusal = world
            .cluster
            .join(2, 1, role)
            .err()
            .context("a token was sufficient")?;
        ensure!(
            format!("{refusal:#}").contains("docker swarm join"),
            "{refusal:#}"
        );
    }

    // The host belongs to another cluster, which it does not leave by itself.
    world.cluster.init(2, &[])?;
    world.apply(Join(2, Worker))?;
    expect_refusal(&world, 2, "on a manager of the swarm")?;
    world
        .cluster
        .wait_for_problem_text(2, "if this host should change clusters")?;
    world
        .cluster
        .wait_for_problem_text(1, "run no task of an overlay network: node-2")?;

    // The invitation waits for an agent that is installed later.
    world.cluster.overlay(2, &["leave", "--force", "--yes"])?;
    world.cluster.agent_mut(2)?.stop()?;
    world.cluster.agent_mut(2)?.start()?;
    eventually(SETTLE_TIMEOUT, || world.check_members())?;

    let eviction = ["node", "rm", "--force", "--yes", "node-2"];
    let (_, text) = world.cluster.expect_failure(1, &eviction)?;
    ensure!(text.contains("docker node rm --force"), "{text}");

    // The only manager hands over to a host that is still a worker of the cluster.
    world.cluster.agent_mut(1)?.stop()?;
    world.apply(SetRole(2, Manager))?;
    world.apply(SetRole(1, Worker))?;
    eventually(SWARM_TIMEOUT, || {
        world.hosts.docker_expect_failure(1, &["node", "ls"])
    })?;
    world.cluster.agent_mut(1)?.start()?;
    eventually(SWARM_TIMEOUT, || world.check_members())
        .with_context(|| world.cluster.diagnostics())?;
    eventually(SETTLE_TIMEOUT, || {
        let mut left = world.manage("service ls -q")?;
        for node in [1, 2] {
            left += &docker(&world.hosts, node, "volume ls -q", &[])?;
            docker(&world.hosts, node, "plugin inspect ovl", &[])?;
        }
        ensure!(left.is_empty(), "{left}");
        Ok(())
    })?;

    // The swarm keeps the state of a locked manager only while it is locked itself.
    world.manage("swarm update --autolock")?;
    world
        .cluster
        .wait_for_problem_text(2, "docker_swarm_keys_unlocked")?;
    world.cluster.overlay(2, &["autolock", "on"])?;
    world.cluster.wait_until_healthy()?;
    ensure!(world.manage("config ls")?.contains("ovl-state-"));
    world.manage("swarm update --autolock=false")?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(!world.manage("config ls")?.contains("ovl-state-"));
        Ok(())
    })?;

    // The swarm invites a worker that has left, and the uninstallation removes that invitation.
    let prompt = [("node-2#", "node-1#")];
    let [leave, stop, remove, _purge] = procedure("operation.md", "Uninstall", &prompt)?;
    leave.perform(&mut world.cluster)?;
    stop.perform(&mut world.cluster)?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(docker(&world.hosts, 1, "volume ls -q", &[])?.contains("ovl-message-"));
        Ok(())
    })?;
    ignore_host(&mut world)?;
    remove.check(&uninstall(&world, remove.host()?, &remove.line)?)?;
    check_ignored_host_runs_docker(&mut world)?;
    world.cluster.overlay(2, &["leave", "--swarm"])?;
    let left = docker(&world.hosts, 1, "volume ls -q", &[])?;
    ensure!(left.is_empty(), "{left}");

    world.cluster.agent_mut(1)?.start()?;
    world.cluster.join(1, 2, "worker")?;
    ensure!(world.manage("config ls -q")?.is_empty());
    Ok(())
}

/// Labels node 1 as the manual does, and waits for the end of its invitations.
fn ignore_host(world: &mut World) -> Result<()> {
    let mut page = Page::read("swarm.md");
    page.replace("node-2", "node-1")?;
    page.replace("node-1#", "node-2#")?;
    let steps = page.steps("The overlay follows the swarm")?;
    world.run(steps.last().context("no command")?)?;
    eventually(SETTLE_TIMEOUT, || {
        let invitations = world.manage("service ls -q")?;
        ensure!(invitations.is_empty(), "{invitations}");
        Ok(())
    })
}

/// Restarts the Docker daemon of node 1 without the overlay.
fn check_ignored_host_runs_docker(world: &mut World) -> Result<()> {
    world.hosts.stop(1)?;
    world.hosts.start(1, &[])?;
    let plugins = docker(&world.hosts, 1, "plugin ls -q", &[])?;
    ensure!(plugins.is_empty(), "{plugins}");
    let host = world.cluster.address(1)?.to_string();
    let ping = "run --rm --network=bridge box ping -c1 -W10";
    docker(&world.hosts, 1, ping, &[&host]).map(drop)
}

/// Runs the `overlay uninstall` in `line` with a root directory that contains only the host's `/run`.
/// The hosts share their other files with the test machine.
fn uninstall(world: &World, node: u32, line: &str) -> Result<String> {
    let script = r#"root=$1; shift; mkdir -p "$root/proc/sys" "$root/run"
        mount --rbind /run "$root/run"; exec "$0" "$@" --yes --root "$root""#;
    let mut shell = world.hosts.command(node, "unshare")?;
    shell.args(["--mount", "sh", "-ec", script]);
    shell.arg(world.cluster.agent(node)?.release());
    shell.arg(world.cluster.lab.directory().join("root"));
    shell.args(line.split(' ').skip(1));
    command::capture(&mut shell, SETTLE_TIMEOUT)
}

/// Waits for a backup that has started after this call. The next backup may have started earlier.
fn wait_for_backup(world: &World) -> Result<()> {
    let generation = || {
        let names = world.manage("config ls --filter name=ovl-state --format {{.Name}}")?;
        let numbers = names
            .lines()
            .filter_map(|it| it.split('-').nth(2)?.parse::<u64>().ok());
        numbers.max().context("the swarm has no backup")
    };
    let first = generation()?;
    eventually(SETTLE_TIMEOUT, || {
        // Only a change of the cluster causes a backup.
        world
            .cluster
            .overlay(world.manager()?, &["token", "rotate", "manager"])?;
        ensure!(generation()? >= first + 2);
        Ok(())
    })
}

#[test]
#[ignore = "repeats a scenario of `tests/orchestrators`: run with --long"]
fn cluster_recovers_with_the_swarm() -> Result<()> {
    let mut world = World::new(3, &[Newest])?;
    // The CLI is smaller than the agent, so Docker builds the plugin from it faster. An agent still
    // builds the plugin on the reinstalled host.
    (1..=3).try_for_each(|node| world.hosts.enable_swarm(&world.cluster, node))?;
    world.set_up(&[1, 2, 3])?;
    world
        .cluster
        .create_network("payroll", &["--subnet=192.168.77.0/24"])?;
    world.step(&[SetRole(2, Manager), RotateSwarmToken])?;
    world.step(&[Destroy(1), ForceNewCluster(2)])?;
    let [_, remove] = world.recovery_steps(2, 1)?;
    world.run(&remove)?;
    world.destroyed.remove(&1);
    world.check()?;

    // A manager that is promoted after the recovery votes.
    world.step(&[SetRole(3, Manager)])?;
    world.cluster.wait_for_voters(2, 2)?;
    world.step(&[SetRole(3, Worker)])?;

    // The swarm's backup is all that remains of the only manager.
    world.cluster.overlay(
        2,
        &["network", "create", "--subnet=192.168.78.0/24", "late"],
    )?;
    wait_for_backup(&world)?;
    let task = world.hosts.wait_for_task(3, "shop_web")?;
    world.step(&[Reinstall(2), ForceNewCluster(2)])?;
    ensure!(world.hosts.wait_for_task(3, "shop_web")? == task);

    world.cluster.overlay(3, &["network", "inspect", "late"])?;
    // The backup was taken while the eviction of node 1 was replacing the root CA.
    let log = world.cluster.agent(2)?.log_text();
    ensure!(!log.contains("failed to rotate the cluster's root CA"));

    world.step(&[Recreate(3)])?;
    world
        .cluster
        .overlay(3, &["network", "inspect", "payroll"])?;
    check_invalid_option_keeps_abandoned_cluster(&mut world)
}

/// Node 3 must be the only manager, and node 2 a worker.
fn check_invalid_option_keeps_abandoned_cluster(world: &mut World) -> Result<()> {
    world.apply(Destroy(3))?;
    docker(&world.hosts, 2, "swarm leave --force", &[])?;
    world.create_swarm(2)?;
    world
        .cluster
        .wait_for_problem_text(2, "managers_unreachable")?;
    for (option, cause) in [
        ("--vxlan-port=7790", "both VXLAN and gossip"),
        ("--listen=203.0.113.9:7790", "203.0.113.9"),
    ] {
        eventually(SETTLE_TIMEOUT, || {
            let (_, text) = (world.cluster).expect_failure(2, &["init", "--swarm", option])?;
            ensure!(text.contains(cause), "{text}");
            Ok(())
        })?;
        let status = world.cluster.status(2)?;
        ensure!(status["node"]["role"] == "worker", "{option}: {status}");
    }
    Ok(())
}
