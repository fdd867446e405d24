//! Tests an inventory with routers through power cuts, and captures the WAN throughout.
//!
//! The cloud has the manager, and a member with Docker that uses an exit route. The office is behind
//! NAT. Its two members are the routers for its LAN, and the exit nodes.

use std::{
    net::{IpAddr, SocketAddr, TcpStream},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    ansible::{CONTROLLER, Inventory, Site},
    cluster::{SETTLE_TIMEOUT, resolve},
    container_hosts::{DockerRelease, StandaloneDocker},
    lab::{
        self, Nat, Netns, NodeSpec, SiteSpec, Spec, eventually,
        traffic::{Backend, Session},
    },
};
use serde_json::json;

use crate::encrypted_routers::{
    INTERNET, LAN, MARKER, NAS, Servers, check_failover_time, check_no_leaks, send_to_servers,
    source_at, start_streams, wait_for_router,
};

const MANAGER: u32 = 1;
const MEMBER: u32 = 2;
const ROUTERS: [u32; 2] = [3, 4];
const CLOUD: u8 = 1;
const OFFICE: u8 = 2;
/// The time in which two running agents must connect their hosts without a manager.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The port of a [`Backend`], which Docker also publishes.
const PORT: u16 = 8080;

#[test]
#[ignore = "runs the playbook in a guest: run with --long"]
fn two_sites_survive_the_loss_of_a_router_and_a_power_cut() -> Result<()> {
    let site = boot()?;
    let lab = &site.cluster.lab;
    let _servers = Servers::start(lab)?;
    let container = Container::start(&site)?;
    site.play(&inventory(), "")?.expect_success()?;
    check_paths(&site, &container, ROUTERS[0]).with_context(|| site.cluster.diagnostics())?;

    let capture = lab.capture()?;
    let result = lose_first_router(&site, &container)
        .and_then(|()| lose_all_hosts(&site, container))
        .with_context(|| site.cluster.route_diagnostics());
    check_no_leaks(&capture.stop()?, &["site2"])?;
    result
}

/// Returns the site of a node, and the last byte of its private address.
fn position(node: u32) -> (u8, u8) {
    let site = if ROUTERS.contains(&node) {
        OFFICE
    } else {
        CLOUD
    };
    (site, 10 + node as u8)
}

fn lan_of(site: &Site, node: u32) -> Result<&lab::Site> {
    site.cluster.lab.underlay.site(position(node).0)
}

fn host(site: &Site, node: u32) -> Result<&Netns> {
    Ok(&site.cluster.lab.node(node)?.netns)
}

fn overlay_address(node: u32) -> IpAddr {
    IpAddr::from([10, 77, 0, position(node).1])
}

fn boot() -> Result<Site> {
    let spec = Spec::new().site(SiteSpec::new(Nat::OneToOne));
    let mut spec = spec.site(SiteSpec::new(Nat::PortPreserving));
    for node in 1..=4 {
        let (site, host) = position(node);
        let machine = NodeSpec::new().in_site(site, host);
        spec = spec.node(match node {
            MANAGER => machine.container("nas", &[]).container("internet", &[]),
            _ => machine,
        });
    }
    let mut site = Site::boot_four_hosts(spec)?;
    let lab = &site.cluster.lab;
    let office = lab.underlay.site(OFFICE)?;
    office.attach(lab.netns("nas")?, NAS.octets()[3])?;
    for node in 1..=4 {
        let public = site.cluster.address_seen_by(CONTROLLER, node)?;
        let mut variables = json!({
            "ansible_host": public,
            "overlay_advertise_address": site.cluster.address(node)?,
        });
        let mut network = json!({
            "network": "blue",
            "name": format!("h{node}"),
            "addresses": [overlay_address(node)],
        });
        match node {
            MANAGER => variables["overlay_join_address"] = json!(public),
            MEMBER => {
                network["routes"] = json!(["world"]);
                network["forward_bridges"] = json!(true);
                network["dns"] = json!(true);
                // The member's only other peers are hidden, so none can report its public address.
                variables["overlay_public_addresses"] = json!([public]);
            }
            _ => {
                network["owns"] = json!([LAN]);
                network["router_rank"] = json!(node);
                variables["ansible_port"] = json!(forward_ssh(&site, node)?);
            }
        }
        variables["overlay_host_networks"] = json!([network]);
        site.host_variables.insert(node, variables);
    }
    Ok(site)
}

/// Returns a port of the office's public address that leads to the SSH server of `node`.
fn forward_ssh(site: &Site, node: u32) -> Result<u16> {
    let (_, host) = position(node);
    let port = 2200 + u16::from(host);
    lan_of(site, node)?.forward_tcp_port_to(port, host, 22)?;
    Ok(port)
}

fn inventory() -> Inventory {
    Inventory {
        managers: vec![MANAGER],
        workers: vec![MEMBER, ROUTERS[0], ROUTERS[1]],
        variables: json!({
            "overlay_networks": [{"name": "blue", "subnets": ["10.77.0.0/24"], "options": ["gateway"]}],
            "overlay_routes": [{"name": "world", "network": "blue", "via": ["node-3", "node-4"]}],
            "overlay_timeout": 180,
            "ansible_timeout": 120,
        }),
    }
}

/// A server with a published port on Docker's default bridge.
struct Container {
    _server: Backend,
    netns: Netns,
    _docker: StandaloneDocker,
}

impl Container {
    fn start(site: &Site) -> Result<Self> {
        let docker = StandaloneDocker::start(&site.cluster, MEMBER, DockerRelease::Newest)?;
        let netns = docker.run(&[&format!("--publish={PORT}:{PORT}")])?;
        Ok(Self {
            _server: Backend::start(&netns, "web")?,
            netns,
            _docker: docker,
        })
    }
}

fn open_session(client: &Netns, server: IpAddr) -> Result<Session> {
    eventually(SETTLE_TIMEOUT, || {
        client.enter(|| Session::open(SocketAddr::new(server, PORT)))?
    })
    .with_context(|| format!("{} connects to {server}", client.name()))
}

/// Checks that the member and its container use `router`, and that the published port is open.
fn check_paths(site: &Site, container: &Container, router: u32) -> Result<()> {
    let cluster = &site.cluster;
    let private = cluster.address(router)?.to_string();
    let public = cluster.address_seen_by(CONTROLLER, router)?.to_string();
    for client in [host(site, MEMBER)?, &container.netns] {
        wait_for_router(&cluster.lab, client, NAS, &private)?;
        wait_for_router(&cluster.lab, client, INTERNET, &public)?;
    }
    open_session(host(site, router)?, overlay_address(MEMBER))?.echo(MARKER)?;
    // The replies to a client outside the overlay must not take the exit route.
    let member = cluster.address_seen_by(CONTROLLER, MEMBER)?;
    open_session(host(site, CONTROLLER)?, member)?.echo(b"public")
}

/// Resolves the name of `node` on the member, and connects to that host's SSH server.
fn connect_by_name(site: &Site, node: u32) -> Result<()> {
    let member = host(site, MEMBER)?;
    let found = resolve(member, &format!("h{node}.blue.ovl.internal"))?;
    ensure!(found == [overlay_address(node)], "h{node} is {found:?}");
    let server = SocketAddr::new(found[0], 22);
    let connect = || TcpStream::connect_timeout(&server, Duration::from_secs(1));
    member.enter(connect)?.context("connect to SSH").map(drop)
}

fn set_connected(site: &Site, node: u32, is_connected: bool) -> Result<()> {
    lan_of(site, node)?.set_connected(position(node).1, is_connected)
}

/// Boots a host up to the point at which its network works.
fn restore_power(site: &Site, node: u32) -> Result<()> {
    let script = "nft --file /etc/nftables.conf && systemctl start overlay-routes";
    site.host(node)?.shell(script)?;
    set_connected(site, node, true)
}

fn start_agent(site: &Site, node: u32) -> Result<()> {
    let machine = site.host(node)?;
    machine.shell("systemctl start overlay-agent").map(drop)
}

fn lose_first_router(site: &Site, container: &Container) -> Result<()> {
    let (lab, [first, standby]) = (&site.cluster.lab, ROUTERS);
    let clients = [host(site, MEMBER)?, &container.netns];
    eventually(SETTLE_TIMEOUT, || connect_by_name(site, standby))?;
    let streams = start_streams(&clients)?;
    set_connected(site, first, false)?;
    check_paths(site, container, standby)?;
    site.cut_power(first)?;

    let _nas = Backend::start(lab.netns("nas")?, "nas")?;
    let _internet = Backend::start(lab.netns("internet")?, "internet")?;
    let mut sessions = Vec::new();
    for client in clients {
        for server in [NAS, INTERNET] {
            sessions.push(open_session(client, server.into())?);
        }
    }
    restore_power(site, first)?;
    start_agent(site, first)?;
    eventually(SETTLE_TIMEOUT, || connect_by_name(site, first))?;
    for _ in 0..10 {
        let echoed = sessions.iter().try_for_each(|it| it.echo(MARKER));
        echoed.context("the router's return broke a connection")?;
        thread::sleep(Duration::from_secs(1));
    }
    check_failover_time(streams)
}

fn lose_all_hosts(site: &Site, container: Container) -> Result<()> {
    let (lab, [first, standby]) = (&site.cluster.lab, ROUTERS);
    let member = host(site, MEMBER)?;
    (1..=4).try_for_each(|node| set_connected(site, node, false))?;
    drop(container);
    (1..=4).try_for_each(|node| site.cut_power(node))?;
    lab.underlay
        .sites()
        .iter()
        .try_for_each(lab::Site::forget_mappings)?;

    // The member sends before its agent runs, and while no router responds.
    restore_power(site, MEMBER)?;
    send_to_servers(member)?;
    start_agent(site, MEMBER)?;
    let container = Container::start(site)?;
    send_to_servers(member)?;
    send_to_servers(&container.netns)?;

    // The member last used the standby, which is still off.
    restore_power(site, first)?;
    start_agent(site, first)?;
    let started = Instant::now();
    eventually(RECOVERY_TIMEOUT, || {
        connect_by_name(site, first)?;
        source_at(lab, member, NAS)?;
        source_at(lab, member, INTERNET)
    })
    .context("the members have no traffic without the manager")?;
    println!("traffic and names after {:.1?}", started.elapsed());
    check_paths(site, &container, first)?;

    let streams = start_streams(&[member, &container.netns])?;
    for node in [standby, MANAGER] {
        restore_power(site, node)?;
        start_agent(site, node)?;
        eventually(RECOVERY_TIMEOUT, || connect_by_name(site, node))?;
    }
    for node in 1..=4 {
        eventually(SETTLE_TIMEOUT, || site.cluster.overlay(node, &["status"]))?;
    }
    for stream in streams {
        stream.stop()?.expect_no_loss()?;
    }
    Ok(())
}
