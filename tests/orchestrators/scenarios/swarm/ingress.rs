//! Tests the ports that a host closes in Docker's ingress network. The test
//! `stack_gets_virtual_ips_names_isolation_and_published_ports` checks the packets in a real swarm.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::world::{Operation::*, SETTLE_TIME, World};
use crate::simulation::Simulation;

const WORKER: u8 = 2;
/// The time in which an agent reads Docker's listing at least once.
const LISTING_TIME: Duration = Duration::from_secs(7);

/// Gives the worker an ingress network with another name than the default one. Each of `services`
/// has a name, a port and a container.
fn set_ingress(world: &World, balancer: &str, services: &[(&str, u16, &str)]) {
    let services = services.iter().map(|(name, port, container)| {
        let ports = [format!("Target: 80, Publish: {port}")];
        (
            *name,
            json!({"Ports": ports, "Tasks": [{"Name": container}]}),
        )
    });
    let services = BTreeMap::from_iter(services);
    let (ingress, bridge) = ("i".repeat(25), "b".repeat(64));
    let networks = [
        json!({
            "Id": ingress, "Name": "edge", "Driver": "overlay", "Scope": "swarm", "Ingress": true,
            "Services": services,
        }),
        json!({
            "Id": bridge, "Name": "docker_gwbridge", "Driver": "bridge", "Scope": "local",
            "Containers": {"edge-sbox": {"IPv4Address": format!("{balancer}/16")}},
        }),
    ];
    world.docker.send_modify(|docker| {
        let daemon = docker.daemons.entry(WORKER).or_default();
        daemon
            .networks
            .extend([ingress, bridge].into_iter().zip(networks));
    });
}

fn expect(world: &World, limit: Duration, expected: Value) -> Result<()> {
    world.simulation.wait_until(limit, || {
        let kernel = world.simulation.hosts[&WORKER].kernel.lock();
        let closed = json!(kernel.plan.as_ref().map(|it| &it.routing.closed_ingress));
        ensure!(closed == expected, "{closed}");
        Ok(())
    })
}

#[test]
fn worker_closes_only_the_ports_of_overlay_services_even_without_a_manager() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::set_up(simulation, &[1, WORKER])?;
        let has_joined = || world.simulation.check_members(WORKER, "1m 2");
        world.simulation.wait_until(SETTLE_TIME, has_joined)?;
        let foreign = ("proxy", 443, "proxy.1.a");
        set_ingress(&world, "172.18.0.2", &[foreign]);
        let blue = world.create_network(1, "blue", "10.0.9.0/24", json!({}));
        world.simulation.advance(LISTING_TIME)?;
        expect(&world, Duration::ZERO, Value::Null)?;

        // The port is closed before Docker lists a task.
        let port = json!({"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8000, "PublishMode": "ingress"});
        let service = json!({
            "ID": "web", "Spec": {"Name": "web", "TaskTemplate": {"Networks": [{"Target": blue}]}},
            "Endpoint": {"Ports": [port], "VirtualIPs": [{"NetworkID": blue, "Addr": "10.0.9.200/24"}]},
        });
        world.docker.send_modify(|docker| {
            docker.swarms[world.swarm]
                .services
                .insert("web".into(), service);
            docker
                .daemons
                .entry(1)
                .or_default()
                .events
                .push("service", "create");
        });
        let closed = |balancer: &str, ports: &[&str]| json!({"balancer": balancer, "ports": ports});
        expect(
            &world,
            LISTING_TIME,
            closed("172.18.0.2", &["8000:8000/tcp"]),
        )?;

        // The port stays closed while Docker is stopped, and while it has no ingress network yet.
        let without_balancer = json!({"balancer": null, "ports": ["8000:8000/tcp"]});
        for is_down in [true, false] {
            world.docker.send_modify(|docker| {
                let daemon = docker.daemons.entry(WORKER).or_default();
                daemon.networks.retain(|_, it| it["Name"] != "edge");
                daemon.events.is_down = is_down;
            });
            world.simulation.advance(LISTING_TIME)?;
            expect(&world, Duration::ZERO, without_balancer.clone())?;
        }

        // No manager publishes the port of the next service, and Docker's load balancer moves.
        world
            .simulation
            .attach_containers("blue", &mut BTreeMap::new())?;
        let container = world.simulation.hosts[&WORKER]
            .kernel
            .lock()
            .plan
            .as_ref()
            .and_then(|plan| {
                let mut endpoints = plan.local_endpoints.iter();
                Some(endpoints.find(|it| !it.is_gateway())?.name.clone())
            });
        world.apply(PowerOff(1))?;
        let api = ("api", 9000, container.as_deref().unwrap_or_default());
        set_ingress(&world, "172.18.0.3", &[foreign, api]);
        let ports = ["8000:8000/tcp", "9000:9000/tcp", "9000:9000/udp"];
        expect(&world, LISTING_TIME, closed("172.18.0.3", &ports))?;

        // A service of another driver gets a port that the cluster still lists.
        set_ingress(&world, "172.18.0.3", &[("proxy", 8000, "proxy.1.a")]);
        expect(&world, LISTING_TIME, Value::Null)
    })
}
