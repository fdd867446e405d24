//! Follows `docs/from-wireguard.md` by running the commands that the page shows, and comparing their
//! output.
//!
//! User-mode Linux has no WireGuard driver, so `wg-quick` starts `wireguard-go` there. With
//! `--qemu`, the mesh uses the kernel's driver.

use std::{
    collections::BTreeSet,
    net::{IpAddr, UdpSocket},
    sync::LazyLock,
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, resolve},
    container_hosts::{DockerHosts, DockerRelease},
    ensure_invariant,
    lab::{
        NodeSpec, Spec, WIRE, command, eventually,
        traffic::{Ping, Stream, UdpEcho, transfer},
        wire::FrameKind,
    },
    manual::{Page, Step},
};

static PAGE: LazyLock<Page> = LazyLock::new(|| Page::read("from-wireguard.md").ignoring_numbers());
const MARKER: &[u8] = b"container payload";
const NODES: [u32; 2] = [1, 2];
const CONTAINERS: [&str; 3] = ["web", "db", "cache"];
/// The text with which the containers' addresses in the mesh start.
const MESH: &str = "10.200.";
/// The text with which the containers' addresses in the overlay start.
const OVERLAY: &str = "10.0.9.";

/// Returns the commands in the section whose heading starts with `heading`.
fn steps(heading: &str) -> Result<Vec<Step>> {
    let mut sections = PAGE.sections().into_iter();
    let section = sections.find(|(title, _)| title.starts_with(heading));
    let (_, steps) = section.with_context(|| format!("the page has no section {heading}"))?;
    ensure!(!steps.is_empty(), "section {heading} has no commands");
    Ok(steps)
}

fn node_number(host: &str) -> Result<u32> {
    let number = host.strip_prefix("node-");
    Ok(number
        .with_context(|| format!("{host} is not a node"))?
        .parse()?)
}

/// The hosts and containers of the page's example.
struct Site {
    // Declared first, because the hosts must be dropped before the cluster.
    hosts: DockerHosts,
    cluster: Cluster,
}

impl Drop for Site {
    fn drop(&mut self) {
        // `wireguard-go` runs until its device is deleted.
        for node in &self.cluster.lab.nodes {
            let _gone = node.netns.ip("link del wg0");
        }
    }
}

impl Site {
    /// Builds the state before the migration: a working mesh, and agents without a cluster.
    fn new() -> Result<Self> {
        let second = NodeSpec::new().container("db", &[]).container("cache", &[]);
        let spec = Spec::new().node(NodeSpec::new().container("web", &[]));
        let mut cluster = Cluster::new(spec.node(second))?;
        let hosts = DockerHosts::up(&mut cluster, DockerRelease::Newest)?;
        let mut site = Self { hosts, cluster };
        site.start_wireguard()?;
        for (node, name) in [(1, "web"), (2, "db")] {
            site.start_docker_container(node, name)?;
            site.cluster.agent_mut(node)?.start()?;
            // A default route to a silent router, so that leaked packets appear on the underlay.
            let host = &site.cluster.lab.node(node)?.netns;
            host.ip("route add default via 192.0.2.254")?;
            host.ip(&format!(
                "neigh add 192.0.2.254 lladdr 02:00:00:00:00:fe dev {WIRE}"
            ))?;
        }
        site.connect_cache_to_bridge()?;
        Ok(site)
    }

    fn start_wireguard(&self) -> Result<()> {
        let generate = || command::run_args("wg", "genkey");
        let keys = [generate()?, generate()?];
        for (node, peer, key, peer_key) in [(1, 2, &keys[0], &keys[1]), (2, 1, &keys[1], &keys[0])]
        {
            let mut wg = self.hosts.command(node, "wg")?;
            let public = command::capture_with_input(wg.arg("pubkey"), peer_key)?;
            let config = format!(
                "[Interface]\nPrivateKey = {}\nAddress = 10.200.0.{node}/24\nListenPort = 51820\n\
                 [Peer]\nPublicKey = {}\nEndpoint = 192.0.2.{peer}:51820\n\
                 AllowedIPs = 10.200.0.{peer}/32, 10.200.{peer}.0/24\n",
                key.trim(),
                public.trim()
            );
            let script = "mount -t tmpfs tmpfs /etc/wireguard && umask 077 && \
                          cat >/etc/wireguard/wg0.conf && wg-quick up wg0";
            let mut shell = self.hosts.command(node, "sh")?;
            command::capture_with_input(shell.args(["-c", script]), &config)?;
        }
        Ok(())
    }

    fn start_docker_container(&self, node: u32, name: &str) -> Result<()> {
        let create = format!(
            "docker network create --subnet 10.200.{node}.0/24 \
             -o com.docker.network.bridge.name=br-mesh -o com.docker.network.driver.mtu=1420 \
             -o com.docker.network.bridge.enable_ip_masquerade=false \
             -o com.docker.network.bridge.gateway_mode_ipv4=nat-unprotected mesh"
        );
        self.execute(node, &create)?;
        let start = format!("docker run -d --name {name} --network mesh --ip 10.200.{node}.2 box");
        self.execute(node, &start)?;
        // Point the lab's namespace name at the container, so that the traffic helpers run in it.
        let pid = self
            .hosts
            .docker(node, &["inspect", "-f", "{{.State.Pid}}", name])?;
        let netns = self.cluster.lab.netns(name)?.name();
        command::run_args("ip", &format!("netns del {netns}"))?;
        command::run_args("ip", &format!("netns attach {netns} {pid}")).map(drop)
    }

    fn connect_cache_to_bridge(&self) -> Result<()> {
        let lab = &self.cluster.lab;
        let (host, cache) = (&lab.node(2)?.netns, lab.netns("cache")?);
        host.ip(&format!(
            "link add cache0 mtu 1420 type veth peer name eth0 mtu 1420 netns {}",
            cache.name()
        ))?;
        host.ip("link set cache0 master br-mesh up")?;
        cache.ip("addr add 10.200.2.3/24 dev eth0")?;
        cache.ip("link set eth0 up")?;
        cache.ip("route add default via 10.200.2.1").map(drop)
    }

    /// Runs a command line on a host, and returns its standard output.
    fn execute(&self, node: u32, line: &str) -> Result<String> {
        if let Some((local, remote)) = line.split_once(" | ssh ") {
            let input = self.execute(node, local)?;
            let (host, remote) = remote.split_once(" overlay ").context("unknown command")?;
            let arguments: Vec<&str> = remote.split_whitespace().collect();
            let mut remote = self.cluster.command(node_number(host)?, &arguments)?;
            return command::capture_with_input(&mut remote, &input);
        }
        // The lab's namespaces have a prefix that makes their names unique on the machine.
        let cache = self.cluster.lab.netns("cache")?.name();
        let words = line.split_whitespace();
        let words: Vec<&str> = words
            .map(|word| if word == "cache" { cache } else { word })
            .collect();
        let (program, arguments) = words.split_first().context("an empty command")?;
        match (*program, arguments) {
            ("docker", _) => self.hosts.docker(node, arguments),
            ("overlay", _) => self.cluster.overlay(node, arguments),
            ("ping", _) => eventually(SETTLE_TIMEOUT, || {
                let host = &self.cluster.lab.node(node)?.netns;
                host.run(program, &arguments.join(" "))
            }),
            _ => command::capture(
                self.hosts.command(node, program)?.args(arguments),
                COMMAND_TIMEOUT,
            ),
        }
    }

    /// Runs the commands of a section, and checks the output and the connectivity after each.
    fn follow(&self, heading: &str) -> Result<()> {
        for step in steps(heading)? {
            let (node, line) = (step.host()?, step.line.as_str());
            let run = || -> Result<()> { step.check(&self.execute(node, line)?) };
            if line == "overlay status" {
                eventually(SETTLE_TIMEOUT, run)?;
            } else {
                run()?;
            }
            self.check_connectivity()
                .with_context(|| format!("after `{line}`: {}", self.cluster.diagnostics()))?;
        }
        Ok(())
    }

    /// Returns a container's address in [`MESH`] or [`OVERLAY`], if it has one.
    fn address(&self, container: &str, network: &str) -> Result<Option<IpAddr>> {
        let listing = self.cluster.lab.netns(container)?.ip("-4 -brief addr")?;
        let mut words = listing.split([' ', '/']);
        Ok(words
            .find(|word| word.starts_with(network))
            .map(str::parse)
            .transpose()?)
    }

    fn members(&self, network: &str) -> Result<Vec<(&'static str, IpAddr)>> {
        let mut members = Vec::new();
        for name in CONTAINERS {
            members.extend(self.address(name, network)?.map(|ip| (name, ip)));
        }
        Ok(members)
    }

    /// Checks that any two containers share a network, and that TCP with full-sized packets works
    /// in each shared network.
    fn check_connectivity(&self) -> Result<()> {
        let lab = &self.cluster.lab;
        let mut connected = BTreeSet::new();
        for network in [MESH, OVERLAY] {
            let members = self.members(network)?;
            for &(from, _) in &members {
                for &(to, ip) in members.iter().filter(|(to, _)| *to != from) {
                    let (client, server) = (lab.netns(from)?, lab.netns(to)?);
                    if network == OVERLAY {
                        // Gossip needs a moment to announce a new endpoint.
                        eventually(SETTLE_TIMEOUT, || {
                            Ping::new(client, ip).count(1).expect_no_loss()
                        })?;
                    }
                    transfer(client, server, ip, 16 << 10, MARKER)?;
                    connected.insert((from, to));
                }
            }
        }
        let pairs = CONTAINERS.len() * (CONTAINERS.len() - 1);
        ensure!(
            connected.len() == pairs,
            "only {connected:?} share a network"
        );
        Ok(())
    }

    /// Runs `work` while `web` streams datagrams to the other containers in `network`. Fails if a
    /// datagram is lost.
    fn without_loss(&self, network: &str, work: impl FnOnce() -> Result<()>) -> Result<()> {
        let lab = &self.cluster.lab;
        let mut streams = Vec::new();
        for name in ["db", "cache"] {
            let ip = self.address(name, network)?.context("no address")?;
            let echo = UdpEcho::start(lab.netns(name)?, ip, 7)?;
            let stream = Stream::start(lab.netns("web")?, echo.address, 10, 200, MARKER)?;
            streams.push((echo, stream));
        }
        work()?;
        for (_echo, stream) in streams {
            stream.stop()?.expect_no_loss()?;
        }
        Ok(())
    }

    /// Sends a datagram from `db`, which keeps its bridge, to the old address of `web`.
    fn send_to_old_address(&self) -> Result<()> {
        let send = || UdpSocket::bind("0.0.0.0:0")?.send_to(MARKER, "10.200.1.2:9");
        self.cluster.lab.netns("db")?.enter(send)??;
        // Leave time for the host to forward the datagram.
        thread::sleep(Duration::from_millis(500));
        Ok(())
    }
}

#[test]
fn every_command_on_the_page_is_in_a_tested_section() -> Result<()> {
    let mut tested = 0;
    for heading in ["1.", "2.", "3.", "4.", "5.", "6.", "Roll back"] {
        tested += steps(heading)?.len();
    }
    let shown = PAGE.text().lines().filter(|line| line.starts_with("node-"));
    assert_eq!(tested, shown.count());
    Ok(())
}

#[test]
#[ignore = "starts two Docker daemons: `cargo xtask test encrypted_from_wireguard --long`"]
fn containers_stay_connected_and_encrypted_while_they_leave_the_mesh() -> Result<()> {
    let site = Site::new()?;
    let lab = &site.cluster.lab;
    let capture = lab.capture()?;
    site.check_connectivity()?;

    site.without_loss(MESH, || {
        site.follow("1.")?;
        site.follow("2.")?;
        site.follow("3.")?;
        for node in NODES {
            eventually(SETTLE_TIMEOUT, || {
                site.execute(node, "docker network inspect blue")
            })?;
        }
        site.follow("4.")
    })?;

    // Roll back from the middle of step 5, when only `web` has left the mesh.
    let leave = &steps("5.")?[0];
    site.execute(leave.host()?, &leave.line)?;
    site.check_connectivity()?;
    site.follow("Roll back")?;
    ensure!(site.members(MESH)?.len() == CONTAINERS.len());
    ensure!(site.members(OVERLAY)?.len() == 1);
    site.execute(2, "docker network disconnect blue db")?;
    site.without_loss(MESH, || site.follow("4."))?;

    site.without_loss(OVERLAY, || {
        site.follow("5.")?;
        site.follow("6.")
    })?;
    for node in &lab.nodes {
        ensure!(
            !node.netns.ip("link")?.contains("wg0"),
            "the mesh is still up"
        );
    }
    let web = site.address("web", OVERLAY)?.context("no address")?;
    eventually(SETTLE_TIMEOUT, || {
        let found = resolve(lab.netns("cache")?, "web")?;
        ensure!(found == [web], "web resolves to {found:?}");
        Ok(())
    })?;
    let link = lab.netns("cache")?.ip("link show eth1")?;
    ensure!(link.contains("mtu 1416"), "{link}");
    site.send_to_old_address()?;

    let wire = capture.stop()?;
    wire.check_complete()?;
    let wireguard = wire.count(|kind| kind.to_string() == "UDP to port 51820");
    ensure!(
        wireguard > 100 && wire.esp_count() > 100,
        "{}",
        wire.summary()
    );
    let vxlan = wire.count(|kind| matches!(kind, FrameKind::Vxlan(_)));
    ensure_invariant!(
        vxlan == 0 && wire.count_containing(MARKER) == 0,
        "cleartext on the underlay: {}",
        wire.summary()
    );

    // Without the route of step 1, the same datagram leaks, and the capture detects the leak.
    let capture = lab.capture()?;
    site.execute(2, "ip route del unreachable 10.200.0.0/16")?;
    site.send_to_old_address()?;
    ensure!(
        capture.stop()?.count_containing(MARKER) > 0,
        "step 1 is unnecessary"
    );
    Ok(())
}
