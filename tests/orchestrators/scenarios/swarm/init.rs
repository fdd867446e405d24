//! Tests swarms whose nodes advertise other addresses than those of the overlay's tunnels.

use std::{fs, os::unix::net::UnixStream, time::Duration};

use anyhow::{Result, ensure};
use overlay_api_server::Backend as _;
use overlay_tests::cluster::check_problem_text;
use serde_json::{Value, from_value, json};

use super::world::{Operation::*, SETTLE_TIME, World};
use crate::{host, simulation::Simulation};

/// The time within which `overlay init --swarm` must finish.
const INIT_TIME: Duration = Duration::from_secs(15);

fn advertise(world: &World, host: u8, address: &str) {
    (world.docker).send_modify(|it| {
        it.daemons.entry(host).or_default().advertised = Some(address.into());
    });
}

fn wait_for_progress(world: &World, limit: Duration, expected: &Value) -> Result<()> {
    world.simulation.wait_until(limit, || {
        let now = (world.simulation).call(1, |api| async move { api.orchestrator().await })?;
        let found =
            json!(["pending", "joined", "installed", "disabled", "down"].map(|it| &now[it]));
        ensure!(found == *expected, "{now}");
        Ok(())
    })
}

/// Returns the IP addresses of the members, in the order of their names.
fn member_addresses(world: &World) -> Result<String> {
    let mut nodes = world.simulation.nodes(1)?;
    nodes.sort_by_key(|it| it["name"].to_string());
    let addresses = nodes.iter().filter_map(|it| it["control"].as_str());
    Ok(Vec::from_iter(addresses).join(" ").replace(":7790", ""))
}

fn wait_for_problem(world: &World, host: u8, text: &str, is_expected: bool) -> Result<()> {
    world.simulation.wait_until(SETTLE_TIME, || {
        check_problem_text(&world.simulation.status(host)?, text, is_expected)
    })
}

#[test]
fn swarm_with_translated_addresses_is_followed_in_one_site_and_across_sites() -> Result<()> {
    for is_apart in [false, true] {
        Simulation::run(|simulation| {
            let mut world = World::new(simulation, &[1, 2, 3])?;
            world.simulation.translate_addresses(is_apart)?;
            // Host 3 has joined without `--advertise-addr`.
            for host in [1, 2] {
                advertise(&world, host, &host::public_address(host).to_string());
            }
            world.create_cluster(&[1, 2, 3])?;
            wait_for_progress(&world, INIT_TIME, &json!([[], [], [], [], []]))?;
            world.step(&[], "1m 2 3")?;
            ensure!(member_addresses(&world)? == "192.0.2.1 192.0.2.2 192.0.2.3");

            world.step(&[Promote(2)], "1m 2m 3")?;
            world.wait_for_voters(2, 2)?;
            world.step(&[Demote(1)], "1 2m 3")?;
            world.simulation.advance(Duration::from_secs(20))?;
            world.step(&[PowerOff(2), Reinstall(2), ForceNewCluster(2)], "1 2m 3")
        })?;
    }
    Ok(())
}

#[test]
fn swarm_on_the_loopback_address_is_followed_and_restored() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::new(simulation, &[1])?;
        advertise(&world, 1, "127.0.0.1");
        world.create_cluster(&[1])?;
        world.simulation.advance(Duration::from_secs(20))?;
        ensure!(member_addresses(&world)? == "192.0.2.1");
        world.apply(PowerOff(1))?;
        world.apply(Reinstall(1))?;
        let simulation = &*world.simulation;
        simulation.wait_until(SETTLE_TIME, || simulation.check_members(1, "1m"))
    })
}

#[test]
fn members_use_the_data_path_address_or_report_why_not() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::new(simulation, &[1, 2, 3])?;
        for host in [1, 2, 3] {
            let setup = format!("address add 172.31.0.{host}/24 dev wire0");
            world.simulation.hosts[&host].configure(&setup)?;
        }
        for host in [1, 2] {
            world.set_data_path(host, &format!("172.31.0.{host}"))?;
        }
        let second_nic = "link add spare0 type bridge\naddress add 172.31.1.3/24 dev spare0";
        world.simulation.hosts[&3].configure(second_nic)?;
        fs::remove_file(world.state_file(3))?;
        ensure!(world.create_cluster(&[1, 2, 3])?["warnings"] == json!([]));
        world.step(&[], "1m 2 3")?;
        ensure!(member_addresses(&world)? == "172.31.0.1 172.31.0.2 192.0.2.3");
        wait_for_problem(&world, 3, "docker-state.json", true)?;
        check_problem_text(&world.simulation.status(2)?, "--data-path-addr", false)?;

        // An existing member keeps its address, until the administrator applies the remedy.
        world.set_data_path(3, "172.31.0.3")?;
        wait_for_problem(&world, 3, "--advertise 172.31.0.3 node-3", true)?;
        let update = from_value(json!({"advertise": ["172.31.0.3"]}))?;
        (world.simulation).call(1, |api| async move {
            api.update_node("node-3".into(), update).await
        })?;
        wait_for_problem(&world, 3, "--data-path-addr", false)?;

        world.set_data_path(1, "172.31.2.1")?;
        let warnings = world.follow_swarm(1)?["warnings"].to_string();
        ensure!(warnings.contains("no device has"), "{warnings}");
        Ok(())
    })
}

#[test]
fn new_member_avoids_a_data_path_that_the_cluster_does_not_use() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::new(simulation, &[1, 2])?;
        world.simulation.hosts[&2].configure("address add 172.31.0.2/24 dev wire0")?;
        world.set_data_path(2, "172.31.0.2")?;
        world.create_cluster(&[1, 2])?;
        wait_for_problem(&world, 2, "--advertise 172.31.0.2 node-2", true)?;
        ensure!(member_addresses(&world)? == "192.0.2.1 192.0.2.2");
        Ok(())
    })
}

#[test]
fn early_driver_keeps_its_socket_while_docker_calls_it() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::new(simulation, &[1])?;
        world
            .docker
            .send_modify(|it| world.swarm = it.join(1, None, true));
        world.simulation.advance(Duration::from_secs(5))?;
        let socket = world.driver_socket(1).with_file_name("ovl:latest.sock");
        world.apply(Leave(1))?;
        for _ in 0..20 {
            UnixStream::connect(&socket)?;
            world.simulation.advance(Duration::from_secs(1))?;
        }
        world.simulation.advance(Duration::from_secs(10))?;
        ensure!(!socket.exists());
        Ok(())
    })
}

#[test]
fn progress_shows_each_nodes_step_before_docker_reports_the_plugin() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::new(simulation, &[1, 2, 3])?;
        world.docker.send_modify(|docker| {
            // Docker runs on host 4, but no agent.
            docker.daemons.entry(4).or_default().is_running = true;
            for (host, daemon) in &mut docker.daemons {
                (daemon.is_plugin_unreported, daemon.is_plugin_disabled) = (true, *host == 3);
            }
        });
        world.create_cluster(&[1, 2, 3, 4])?;
        let all = ["node-1", "node-2", "node-3", "node-4"];
        wait_for_progress(
            &world,
            INIT_TIME,
            &json!([all, [], all[..2], ["node-3"], []]),
        )?;

        world.docker.send_modify(|docker| {
            for host in [1, 2] {
                docker.daemons.entry(host).or_default().is_plugin_unreported = false;
            }
        });
        wait_for_progress(
            &world,
            INIT_TIME,
            &json!([all[2..], [], [], ["node-3"], []]),
        )?;
        let lack = "so they run no task of an overlay network";
        for text in [
            format!("have not joined the cluster, {lack}: node-4"),
            format!("have joined but lack the plugin, {lack}: node-3"),
        ] {
            wait_for_problem(&world, 1, &text, true)?;
        }

        // Host 2 is off. On host 3, only the agent has stopped.
        world.apply(PowerOff(2))?;
        world.simulation.power_off(3)?;
        wait_for_progress(
            &world,
            SETTLE_TIME,
            &json!([["node-4"], [], [], [], all[1..3]]),
        )
    })
}

#[test]
fn manager_checks_its_plugin_although_docker_is_slow() -> Result<()> {
    for path in ["/info", "/configs"] {
        Simulation::run(|simulation| {
            let mut world = World::new(simulation, &[1])?;
            world.create_swarm(&[1])?;
            world.docker.send_modify(|it| {
                let daemon = it.daemons.entry(1).or_default();
                daemon.delays.insert(path, Duration::from_secs(7));
            });
            world.simulation.advance(Duration::from_secs(20))?;
            // The step that reports a disabled plugin also installs a missing one.
            (world.docker)
                .send_modify(|it| it.daemons.entry(1).or_default().is_plugin_disabled = true);
            wait_for_problem(&world, 1, "the Docker plugin is disabled", true)
        })?;
    }
    Ok(())
}

#[test]
fn data_path_is_read_again_only_after_an_event() -> Result<()> {
    Simulation::run(|simulation| {
        let world = World::set_up(simulation, &[1])?;
        world.simulation.advance(Duration::from_secs(90))?;
        world.set_data_path(1, "172.31.2.1")?;
        world.simulation.advance(Duration::from_secs(90))?;
        check_problem_text(&world.simulation.status(1)?, "172.31.2.1", false)?;
        world.docker.send_modify(|it| {
            let daemon = it.daemons.entry(1).or_default();
            daemon.events.push("node", "update");
        });
        wait_for_problem(&world, 1, "172.31.2.1", true)
    })
}
