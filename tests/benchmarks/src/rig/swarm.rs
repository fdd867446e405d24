//! Reproduces the data path of Docker Swarm's routing mesh for one service with one backend.
//!
//! The rules follow `service_linux.go` and `drivers/bridge` in moby/libnetwork. A request takes this
//! path:
//!
//! 1. The ingress host translates the published port to its ingress sandbox (DNAT), and forwards the
//!    packet over the bridge `docker_gwbridge`.
//! 2. The sandbox marks the packet. IPVS selects a backend by that mark, and SNAT replaces the
//!    client's address.
//! 3. The packet crosses the overlay network, which has a bridge and a VXLAN device on each host.
//! 4. The backend's container redirects the published port to the target port.

use anyhow::Result;

use super::{
    PUBLISHED_PORT,
    iptables::{for_each_protocol, restore_rules},
    pair::{CONTAINER_IPS, HostPair},
    stock,
};
use crate::{Cipher, load::BACKEND_PORT};
use overlay_tests::lab::Netns;

const GATEWAY_BRIDGE: &str = "docker_gwbridge";
/// The ingress sandbox's address on [`GATEWAY_BRIDGE`].
const SANDBOX_IP: &str = "172.18.0.2";
/// The firewall mark of the service. Docker numbers its services from this value.
const SERVICE_MARK: u32 = 256;

/// Configures the mesh. The first container of `pair` becomes the ingress sandbox, and the second
/// one is the backend.
pub(super) fn install(pair: &HostPair, cipher: Cipher) -> Result<()> {
    // Swarm publishes the port on every node, so both hosts have the rules and track connections.
    for host in &pair.hosts {
        configure_host(host)?;
    }
    stock::docker(pair, cipher)?;
    configure_sandbox(&pair.hosts[0], &pair.containers[0])?;
    configure_backend(&pair.containers[1])
}

/// Creates the gateway bridge, and the rules of `programIngress` and of the bridge driver. The
/// rules for `docker0` and for isolating bridges are omitted, because no measured packet needs them.
fn configure_host(host: &Netns) -> Result<()> {
    host.ip(&format!("link add {GATEWAY_BRIDGE} up type bridge"))?;
    host.ip(&format!("addr add 172.18.0.1/16 dev {GATEWAY_BRIDGE}"))?;
    host.set_sysctl("net/ipv4/ip_forward", "1")?;
    host.set_sysctl(
        &format!("net/ipv4/conf/{GATEWAY_BRIDGE}/route_localnet"),
        "1",
    )?;
    // Docker enables `br_netfilter` for this bridge. Leaving it off gives Swarm its best case.
    let _not_loaded = host.set_sysctl("net/bridge/bridge-nf-call-iptables", "0");
    let dnat = for_each_protocol(&format!(
        "-A DOCKER-INGRESS -p PROTOCOL --dport {PUBLISHED_PORT} -j DNAT --to-destination {SANDBOX_IP}:{PUBLISHED_PORT}"
    ));
    let accept = for_each_protocol(&format!(
        "-A DOCKER-INGRESS -p PROTOCOL --dport {PUBLISHED_PORT} -j ACCEPT
         -A DOCKER-INGRESS -m state -p PROTOCOL --sport {PUBLISHED_PORT} --state ESTABLISHED,RELATED -j ACCEPT"
    ));
    restore_rules(
        host,
        &format!(
            "*nat
             :DOCKER -
             :DOCKER-INGRESS -
             -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER-INGRESS
             -A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
             -A OUTPUT -m addrtype --dst-type LOCAL -j DOCKER-INGRESS
             -A OUTPUT ! -d 127.0.0.0/8 -m addrtype --dst-type LOCAL -j DOCKER
             -A POSTROUTING -o {GATEWAY_BRIDGE} -m addrtype --src-type LOCAL -j MASQUERADE
             -A POSTROUTING -s 172.18.0.0/16 ! -o {GATEWAY_BRIDGE} -j MASQUERADE
             -A DOCKER -i {GATEWAY_BRIDGE} -j RETURN
             {dnat}
             -A DOCKER-INGRESS -j RETURN
             COMMIT
             *filter
             :FORWARD DROP
             :DOCKER-USER -
             :DOCKER-INGRESS -
             -A FORWARD -j DOCKER-USER
             -A FORWARD -j DOCKER-INGRESS
             -A DOCKER-USER -j RETURN
             {accept}
             -A DOCKER-INGRESS -j RETURN
             COMMIT"
        ),
    )
}

/// Connects the ingress sandbox to the gateway bridge, and applies `addLBBackend` and `fwMarker`.
fn configure_sandbox(host: &Netns, sandbox: &Netns) -> Result<()> {
    let [own, backend] = CONTAINER_IPS;
    host.ip(&format!(
        "link add g0 master {GATEWAY_BRIDGE} up type veth peer name eth1 netns {}",
        sandbox.name()
    ))?;
    sandbox.ip("link set eth1 up")?;
    sandbox.ip(&format!("addr add {SANDBOX_IP}/16 dev eth1"))?;
    sandbox.ip("route add default via 172.18.0.1")?;
    sandbox.run("ipvsadm", &format!("-A -f {SERVICE_MARK} -s rr"))?;
    sandbox.run(
        "ipvsadm",
        &format!("-a -f {SERVICE_MARK} -r {backend}:0 -m"),
    )?;
    for (name, value) in [
        ("ip_forward", "1"),
        ("vs/conntrack", "1"),
        ("vs/conn_reuse_mode", "0"),
        ("vs/expire_nodest_conn", "1"),
        ("vs/expire_quiescent_template", "1"),
    ] {
        sandbox.set_sysctl(&format!("net/ipv4/{name}"), value)?;
    }
    let mark = for_each_protocol(&format!(
        "-A PREROUTING -p PROTOCOL --dport {PUBLISHED_PORT} -j MARK --set-mark {SERVICE_MARK}"
    ));
    restore_rules(
        sandbox,
        &format!(
            "*mangle
             {mark}
             -A INPUT -d 10.64.0.5/32 -j MARK --set-mark {SERVICE_MARK}
             COMMIT
             *nat
             -A POSTROUTING -m ipvs --ipvs -d 10.64.0.0/16 -j SNAT --to-source {own}
             COMMIT"
        ),
    )
}

/// Installs the rules of `redirector` in the backend's container.
fn configure_backend(backend: &Netns) -> Result<()> {
    let own = CONTAINER_IPS[1];
    let redirect = for_each_protocol(&format!(
        "-A PREROUTING -d {own} -p PROTOCOL --dport {PUBLISHED_PORT} -j REDIRECT --to-port {BACKEND_PORT}"
    ));
    let accept = for_each_protocol(&format!(
        "-A INPUT -d {own} -p PROTOCOL --dport {BACKEND_PORT} -m conntrack --ctstate NEW,ESTABLISHED -j ACCEPT
         -A OUTPUT -s {own} -p PROTOCOL --sport {BACKEND_PORT} -m conntrack --ctstate ESTABLISHED -j ACCEPT"
    ));
    let block = for_each_protocol(&format!(
        "-A INPUT -d {own} -p PROTOCOL -j DROP
         -A OUTPUT -s {own} -p PROTOCOL -j DROP"
    ));
    restore_rules(
        backend,
        &format!("*nat\n{redirect}\nCOMMIT\n*filter\n{accept}\n{block}\nCOMMIT"),
    )
}
