//! Installs 1,000 load-balanced services in front of the benchmark's server. The services use
//! either the overlay's load balancer, or IPVS or iptables configured as kube-proxy would.
//!
//! IPVS and iptables are configured in the client's own network namespace. That is their best case,
//! because it adds no hop and the hosts need no connection tracking.

use std::{
    fmt::Write as _,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use anyhow::Result;
use overlay_dataplane::routing::DesiredService;
use overlay_ebpf::abi::Vni;

use super::VNI;
use crate::{LoadPath, load::BACKEND_PORT};
use overlay_tests::{
    lab::{Lab, command::capture_with_input},
    reconciler::start_reconciler,
};

const SERVICE_COUNT: u32 = 1000;
/// The port of every service, and of the backend server.
const PORT: u16 = BACKEND_PORT;
/// The masquerade rule that kube-proxy always installs. It enables connection tracking.
const MASQUERADE: &str = "-A POSTROUTING -m mark --mark 0x4000/0x4000 -j MASQUERADE\n";

/// Returns the virtual IP address of service `number`, which is in the server's subnet.
fn service_address(path: &LoadPath<'_>, number: u32) -> Ipv4Addr {
    let server = match path.address {
        IpAddr::V4(server) => server.to_bits(),
        IpAddr::V6(_) => 0,
    };
    Ipv4Addr::from_bits(server & 0xffff_0000 | 0xf000 | number)
}

/// Returns the address of the service that the benchmark sends traffic to. This service is in the
/// middle of the list of services.
pub fn measured_service(path: &LoadPath<'_>) -> SocketAddr {
    (service_address(path, SERVICE_COUNT / 2), PORT).into()
}

/// Installs the services on every node of the lab, using the agent's reconciler.
pub(super) fn install_overlay(lab: &Lab, path: &LoadPath<'_>) -> Result<()> {
    let service = |number| {
        Ok(DesiredService {
            vni: Vni::new(VNI)?,
            name: format!("s{number}"),
            addresses: vec![service_address(path, number).into()],
            ports: vec![PORT.to_string().parse()?, format!("{PORT}/udp").parse()?],
            affinity_seconds: 0,
            readiness: Default::default(),
            published: Vec::new(),
            backends: vec![path.address],
        })
    };
    let services: Vec<_> = (0..SERVICE_COUNT).map(service).collect::<Result<_>>()?;
    for node in &lab.nodes {
        let mut desired = node.data_plane(&lab.keyring)?;
        desired.routing.services = services.clone().into();
        node.netns.block_on(async || {
            start_reconciler(node.directories(), desired)
                .await
                .map(drop)
        })?;
    }
    Ok(())
}

/// Installs the services in IPVS in NAT mode with round-robin scheduling. Enables conntrack for
/// IPVS, as kube-proxy and Docker Swarm do.
pub fn install_ipvs(path: &LoadPath<'_>) -> Result<()> {
    let mut lines = String::new();
    for number in 0..SERVICE_COUNT {
        for protocol in ["-t", "-u"] {
            let service = format!("{protocol} {}:{PORT}", service_address(path, number));
            writeln!(lines, "-A {service} -s rr")?;
            writeln!(lines, "-a {service} -r {}:{PORT} -m", path.address)?;
        }
    }
    capture_with_input(path.client.command("ipvsadm").arg("--restore"), &lines)?;
    path.client.set_sysctl("net/ipv4/vs/conntrack", "1")?;
    restore_nat_rules(path, "")
}

/// Installs the services as iptables rules: one chain that matches each service in turn, plus a
/// chain per service and a chain per backend.
pub fn install_iptables(path: &LoadPath<'_>) -> Result<()> {
    let (mut chains, mut rules) = (":SERVICES -\n".to_owned(), String::new());
    for n in 0..SERVICE_COUNT {
        let (service, backend) = (service_address(path, n), path.address);
        writeln!(chains, ":SVC-{n} -\n:SEP-{n} -")?;
        for protocol in ["tcp", "udp"]
            .into_iter()
            .take(1 + usize::from(n == SERVICE_COUNT / 2))
        {
            let matches = format!("-d {service} -p {protocol} --dport {PORT}");
            writeln!(rules, "-A SERVICES {matches} -j SVC-{n}")?;
            let target = format!("DNAT --to-destination {backend}:{PORT}");
            writeln!(rules, "-A SEP-{n} -p {protocol} -j {target}")?;
        }
        writeln!(rules, "-A SVC-{n} -j SEP-{n}")?;
    }
    restore_nat_rules(path, &format!("{chains}{rules}-A OUTPUT -j SERVICES\n"))
}

fn restore_nat_rules(path: &LoadPath<'_>, rules: &str) -> Result<()> {
    let table = format!("*nat\n{rules}{MASQUERADE}COMMIT\n");
    capture_with_input(&mut path.client.command("iptables-restore"), &table).map(drop)
}
