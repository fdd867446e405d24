//! A thousand services in front of a rig's server: ours, or as kube-proxy makes them.
//!
//! IPVS and iptables stand in the client's own namespace. That is their best case: no hop is added, and the hosts
//! track nothing.

use std::{
    fmt::Write as _,
    net::{IpAddr, Ipv4Addr, SocketAddr},
};

use anyhow::Result;
use overlay_core::dataplane::routing::DesiredService;
use overlay_ebpf::abi::Vni;

use super::VNI;
use crate::{
    bench::{LoadPath, control::start_reconciler},
    lab::{Lab, command::feed},
};

const SERVICES: u32 = 1000;
/// Of each service, and of the server behind it.
const PORT: u16 = 8080;
/// As in every cluster of kube-proxy. It makes the kernel track connections.
const MASQUERADE: &str = "-A POSTROUTING -m mark --mark 0x4000/0x4000 -j MASQUERADE\n";

/// In the subnet of the server.
fn address(ends: &LoadPath<'_>, number: u32) -> Ipv4Addr {
    let server = match ends.address {
        IpAddr::V4(server) => server.to_bits(),
        IpAddr::V6(_) => 0,
    };
    Ipv4Addr::from_bits(server & 0xffff_0000 | 0xf000 | number)
}

/// The one that is measured: in the middle of a list of rules.
pub fn measured(ends: &LoadPath<'_>) -> SocketAddr {
    (address(ends, SERVICES / 2), PORT).into()
}

/// By the reconciler of an agent, on each node.
pub(super) fn ours(lab: &Lab, ends: &LoadPath<'_>) -> Result<()> {
    let service = |number| {
        Ok(DesiredService {
            vni: Vni::new(VNI)?,
            name: format!("s{number}"),
            addresses: vec![address(ends, number).into()],
            ports: vec![PORT.to_string().parse()?, format!("{PORT}/udp").parse()?],
            affinity_seconds: 0,
            backends: vec![ends.address],
        })
    };
    let services: Vec<_> = (0..SERVICES).map(service).collect::<Result<_>>()?;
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

/// In NAT mode, round robin, with the kernel's tracking as kube-proxy and swarm set it.
pub fn ipvs(ends: &LoadPath<'_>) -> Result<()> {
    let mut lines = String::new();
    for number in 0..SERVICES {
        for protocol in ["-t", "-u"] {
            let service = format!("{protocol} {}:{PORT}", address(ends, number));
            writeln!(lines, "-A {service} -s rr")?;
            writeln!(lines, "-a {service} -r {}:{PORT} -m", ends.address)?;
        }
    }
    feed(ends.client.command("ipvsadm").arg("--restore"), &lines)?;
    ends.client.set_sysctl("net/ipv4/vs/conntrack", "1")?;
    restore(ends, "")
}

/// One chain that tries each service in turn, a chain for each service, and one for its backend.
pub fn iptables(ends: &LoadPath<'_>) -> Result<()> {
    let (mut chains, mut rules) = (":SERVICES -\n".to_owned(), String::new());
    for n in 0..SERVICES {
        let (service, backend) = (address(ends, n), ends.address);
        writeln!(chains, ":SVC-{n} -\n:SEP-{n} -")?;
        for protocol in ["tcp", "udp"]
            .into_iter()
            .take(1 + usize::from(n == SERVICES / 2))
        {
            let matches = format!("-d {service} -p {protocol} --dport {PORT}");
            writeln!(rules, "-A SERVICES {matches} -j SVC-{n}")?;
            let target = format!("DNAT --to-destination {backend}:{PORT}");
            writeln!(rules, "-A SEP-{n} -p {protocol} -j {target}")?;
        }
        writeln!(rules, "-A SVC-{n} -j SEP-{n}")?;
    }
    restore(ends, &format!("{chains}{rules}-A OUTPUT -j SERVICES\n"))
}

fn restore(ends: &LoadPath<'_>, rules: &str) -> Result<()> {
    let table = format!("*nat\n{rules}{MASQUERADE}COMMIT\n");
    feed(&mut ends.client.command("iptables-restore"), &table).map(drop)
}
