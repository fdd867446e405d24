//! Reproduces the data path of a user-defined bridge network in Docker 29 with default settings.
//!
//! The rules follow `drivers/bridge/internal/iptabler` in moby's libnetwork. Docker gets its best
//! case: the host has no other network than `docker0`, and the containers lack the NAT rules of
//! Docker's DNS server, which would make them track connections too.

use anyhow::Result;

use super::{
    PUBLISHED_PORT,
    iptables::{for_each_protocol, restore_rules},
};
use crate::load::BACKEND_PORT;
use overlay_tests::lab::Netns;

const BRIDGE: &str = "br-0123456789ab";
const SUBNET: &str = "10.64.0.0/16";
const GATEWAY: &str = "10.64.0.1";
pub(super) const CONTAINER_IPS: [&str; 3] = ["10.64.0.2", "10.64.0.3", "10.64.0.4"];

/// Connects the containers to a bridge on `host`, and publishes a port of the last container.
pub(super) fn install(host: &Netns, containers: [&Netns; 3]) -> Result<()> {
    host.ip(&format!("link add {BRIDGE} up type bridge"))?;
    host.ip(&format!("addr add {GATEWAY}/16 dev {BRIDGE}"))?;
    host.set_sysctl("net/ipv4/ip_forward", "1")?;
    // Docker needs `br_netfilter` only with `icc=false` or without its userland proxy.
    let _not_loaded = host.set_sysctl("net/bridge/bridge-nf-call-iptables", "0");
    for (container, address) in containers.into_iter().zip(CONTAINER_IPS) {
        host.ip(&format!(
            "link add master {BRIDGE} up type veth peer name eth0 netns {}",
            container.name()
        ))?;
        container.set_sysctl("net/ipv6/conf/eth0/disable_ipv6", "1")?;
        container.ip("link set eth0 up")?;
        container.ip(&format!("addr add {address}/16 dev eth0"))?;
        container.ip(&format!("route add default via {GATEWAY}"))?;
    }
    restore_rules(host, &rules())
}

fn rules() -> String {
    let [first, second, server] = CONTAINER_IPS;
    let dnat = for_each_protocol(&format!(
        "-A DOCKER ! -i {BRIDGE} -p PROTOCOL --dport {PUBLISHED_PORT} -j DNAT --to-destination {server}:{BACKEND_PORT}"
    ));
    let accept = for_each_protocol(&format!(
        "-A DOCKER -d {server} ! -i {BRIDGE} -o {BRIDGE} -p PROTOCOL --dport {BACKEND_PORT} -j ACCEPT"
    ));
    format!(
        "*raw
         -A PREROUTING -d {first} ! -i {BRIDGE} -j DROP
         -A PREROUTING -d {second} ! -i {BRIDGE} -j DROP
         -A PREROUTING -d {server} ! -i {BRIDGE} -j DROP
         COMMIT
         *nat
         :DOCKER -
         -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
         -A OUTPUT ! -d 127.0.0.0/8 -m addrtype --dst-type LOCAL -j DOCKER
         -A POSTROUTING -s {SUBNET} ! -o {BRIDGE} -j MASQUERADE
         -A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
         {dnat}
         COMMIT
         *filter
         :FORWARD DROP
         :DOCKER -
         :DOCKER-BRIDGE -
         :DOCKER-CT -
         :DOCKER-FORWARD -
         :DOCKER-INTERNAL -
         :DOCKER-USER -
         -A FORWARD -j DOCKER-USER
         -A FORWARD -j DOCKER-FORWARD
         {accept}
         -A DOCKER ! -i docker0 -o docker0 -j DROP
         -A DOCKER ! -i {BRIDGE} -o {BRIDGE} -j DROP
         -A DOCKER-BRIDGE -o docker0 -j DOCKER
         -A DOCKER-BRIDGE -o {BRIDGE} -j DOCKER
         -A DOCKER-CT -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
         -A DOCKER-CT -o {BRIDGE} -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
         -A DOCKER-FORWARD -j DOCKER-CT
         -A DOCKER-FORWARD -j DOCKER-INTERNAL
         -A DOCKER-FORWARD -j DOCKER-BRIDGE
         -A DOCKER-FORWARD -i docker0 -j ACCEPT
         -A DOCKER-FORWARD -i {BRIDGE} -j ACCEPT
         COMMIT"
    )
}
