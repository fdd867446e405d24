//! Tests the agent's subscription to Docker's events.

use std::{io, path::Path, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_api_server::Backend as _;
use overlay_tests::cluster::check_problem_text;
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
};

use super::{
    docker::Daemon,
    world::{NETWORK, SETTLE_TIME, World},
};
use crate::simulation::Simulation;

const HOST: u8 = 1;
const ENDPOINT: &str = "0123456789abcdef";
/// The time in which the agent must react to an event, or to the return of the stream.
const REACTION_TIME: Duration = Duration::from_secs(3);

/// Starts a manager, and waits until its periodic scans of Docker are 30 seconds apart.
fn set_up(simulation: &mut Simulation) -> Result<World<'_>> {
    let world = World::set_up(simulation, &[HOST])?;
    world.simulation.advance(Duration::from_secs(15))?;
    Ok(world)
}

fn with_daemon<T: Default>(world: &World, change: impl FnOnce(&mut Daemon) -> T) -> T {
    let mut result = T::default();
    (world.docker).send_modify(|it| result = change(it.daemons.entry(HOST).or_default()));
    result
}

/// Ends the event stream, applies `change`, and then accepts subscriptions again.
fn while_stream_is_down(world: &World, change: impl FnOnce(&mut Daemon)) -> Result<()> {
    with_daemon(world, |it| it.events.is_down = true);
    world.simulation.advance(Duration::from_secs(2))?;
    ensure!(with_daemon(world, |it| it.events.open_subscriptions()) == 0);
    with_daemon(world, |it| {
        change(it);
        it.events.is_down = false;
    });
    Ok(())
}

/// Lists the only container under `name`, and reports the rename.
fn rename(daemon: &mut Daemon, name: &str) {
    for network in (daemon.networks.values_mut()).filter(|it| it["Name"] == NETWORK) {
        network["Containers"] = json!({"c0": {"Name": name, "EndpointID": ENDPOINT}});
    }
    daemon.events.push("container", "rename");
}

async fn call_driver(socket: &Path, call: &str, body: &str) -> io::Result<String> {
    let length = body.len();
    let head = format!("POST /{call} HTTP/1.1\r\nHost: a\r\nConnection: close");
    let request = format!("{head}\r\nContent-Length: {length}\r\n\r\n{body}");
    let (mut stream, mut response) = (UnixStream::connect(socket).await?, String::new());
    stream.write_all(request.as_bytes()).await?;
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

/// Creates the container's endpoint through the driver, as Docker does.
fn create_endpoint(world: &World) -> Result<()> {
    let network = world.simulation.wait_until(SETTLE_TIME, || {
        let docker = world.docker.borrow();
        let mut networks = docker.daemons[&HOST].networks.iter();
        let found = networks.find(|(_, it)| it["Name"] == NETWORK);
        Ok(found.context("Docker lacks the network")?.0.clone())
    })?;
    let body = json!({"NetworkID": network, "EndpointID": ENDPOINT}).to_string();
    let socket = world.driver_socket(HOST);
    let response = world.simulation.call(HOST, |_| async move {
        let response = call_driver(&socket, "NetworkDriver.CreateEndpoint", &body).await;
        Ok(format!("{response:?}"))
    })?;
    ensure!(response.to_string().contains("MacAddress"), "{response}");
    Ok(())
}

fn wait_for_name(world: &World, name: &'static str) -> Result<()> {
    let found = world.simulation.wait_until(REACTION_TIME, || {
        world.simulation.call(HOST, |api| async move {
            api.endpoint(NETWORK.into(), name.into()).await
        })
    });
    found.map(drop)
}

#[test]
fn agent_keeps_one_subscription() -> Result<()> {
    Simulation::run(|simulation| {
        let world = set_up(simulation)?;
        with_daemon(&world, |it| {
            it.events.push("container", "rename");
            it.events.push("container", "pause");
            it.events.push("node", "update");
        });
        // This period includes a periodic poll of every task.
        world.simulation.advance(Duration::from_secs(35))?;
        let counts = |it: &mut Daemon| (it.events.open_subscriptions(), it.events.accepted.len());
        let before = with_daemon(&world, counts);
        ensure!(before == (1, 1), "open and accepted: {before:?}");

        while_stream_is_down(&world, |_| {})?;
        world.simulation.advance(REACTION_TIME)?;
        let after = with_daemon(&world, counts);
        ensure!(after == (1, 2), "open and accepted: {after:?}");
        Ok(())
    })
}

#[test]
fn only_a_lasting_refusal_of_the_subscription_is_reported() -> Result<()> {
    const CODE: &str = "docker_events_refused";
    Simulation::run(|simulation| {
        let world = World::set_up(simulation, &[HOST])?;
        let expect_after = |seconds, is_reported| {
            world.simulation.advance(Duration::from_secs(seconds))?;
            check_problem_text(&world.simulation.status(HOST)?, CODE, is_reported)
        };
        // A daemon that is only unavailable has refused nothing.
        with_daemon(&world, |it| it.events.is_down = true);
        expect_after(13, false)?;

        with_daemon(&world, |it| {
            (it.events.is_down, it.events.is_forbidden) = (false, true);
        });
        expect_after(8, false)?;
        expect_after(5, true)?;
        for text in ["denied by plugin opa", "GET /events"] {
            check_problem_text(&world.simulation.status(HOST)?, text, true)?;
        }

        with_daemon(&world, |it| it.events.is_forbidden = false);
        expect_after(REACTION_TIME.as_secs(), false)?;
        ensure!(with_daemon(&world, |it| it.events.open_subscriptions()) == 1);
        Ok(())
    })
}

#[test]
fn stream_resumes_after_the_last_received_event() -> Result<()> {
    Simulation::run(|simulation| {
        let world = set_up(simulation)?;
        let received = with_daemon(&world, |it| it.events.push("volume", "create"));
        world.simulation.advance(REACTION_TIME)?;
        let mut replayed = Duration::ZERO;
        while_stream_is_down(&world, |it| replayed = it.events.push("node", "update"))?;
        world.simulation.advance(REACTION_TIME)?;
        while_stream_is_down(&world, |_| {})?;
        world.simulation.advance(REACTION_TIME)?;

        let accepted = with_daemon(&world, |it| it.events.accepted.clone());
        let resumed = [received, replayed].map(|it| Some(it + Duration::from_nanos(1)));
        ensure!(
            matches!(&accepted[..], [Some(_), rest @ ..] if rest == resumed),
            "{accepted:?} does not end with {resumed:?}"
        );
        Ok(())
    })
}

#[test]
fn rename_is_applied_even_if_its_event_is_lost_while_the_stream_is_down() -> Result<()> {
    Simulation::run(|simulation| {
        let world = set_up(simulation)?;
        create_endpoint(&world)?;
        // Each case runs twice within 30 seconds, so the periodic scan cannot pass it.
        for name in ["live-1", "live-2"] {
            with_daemon(&world, |it| rename(it, name));
            wait_for_name(&world, name)?;
        }
        for name in ["lost-1", "lost-2"] {
            while_stream_is_down(&world, |it| {
                rename(it, name);
                it.events.clear_buffer();
            })?;
            wait_for_name(&world, name)?;
        }
        Ok(())
    })
}
