//! Compares the instructions that a relay and a WireGuard hub spend on one packet. Runs in a VM whose
//! clock counts instructions.
//!
//! All hosts share the CPU. The cost of the middle host is therefore the cost of a packet through it,
//! minus the cost of a direct packet. It includes a second pass through the lab's switch.

use std::{
    io::{Write as _, stdout},
    net::{IpAddr, SocketAddr, UdpSocket},
    process::Command,
    time::Instant,
};

use anyhow::{Result, ensure};
use overlay_benchmarks::{RelayRig, WIRE_MTU};
use overlay_ebpf::{abi::RelayLink, packet::relay::RelayHeader};
use overlay_tests::lab::{Family::V4, command};

const BURST_SIZE: u32 = 16;
const BURSTS: u32 = 20;
const ROUNDS: u32 = 4;

/// Returns the lowest number of instructions per datagram.
fn cost(sender: &UdpSocket, to: SocketAddr, receiver: &UdpSocket, size: usize) -> Result<f64> {
    let datagram = [&RelayHeader::forward(2, 3).to_bytes()[..], &vec![0; size]].concat();
    let mut buffer = [0; 2000];
    (0..ROUNDS).try_fold(f64::MAX, |lowest, _| {
        let started = Instant::now();
        for _ in 0..BURSTS {
            (0..BURST_SIZE).try_for_each(|_| sender.send_to(&datagram, to).map(drop))?;
            (0..BURST_SIZE).try_for_each(|_| receiver.recv(&mut buffer).map(drop))?;
        }
        let each = started.elapsed().as_nanos() as f64 / f64::from(BURSTS * BURST_SIZE);
        Ok(lowest.min(each))
    })
}

/// Builds a full WireGuard mesh. Node N has 172.16.0.N, which the others reach directly, and
/// 172.16.1.N, which they reach through the hub. Returns the direct and the indirect address of a node.
fn build_wireguard(rig: &RelayRig) -> Result<impl Fn(u32) -> [SocketAddr; 2] + use<>> {
    let mut keys = Vec::new();
    for node in &rig.lab.nodes {
        let private = command::run_args("wg", "genkey")?;
        let public = command::capture_with_input(Command::new("wg").arg("pubkey"), &private)?;
        keys.push((node, private, public));
    }
    for (node, private, _) in &keys {
        node.netns.ip("link add wg0 up type wireguard")?;
        node.netns.set_sysctl("net/ipv4/ip_forward", "1")?;
        for scope in ["all", "wg0"] {
            let path = format!("net/ipv4/conf/{scope}/send_redirects");
            node.netns.set_sysctl(&path, "0")?;
        }
        let mut line = "set wg0 listen-port 51820 private-key /dev/stdin".to_owned();
        for (peer, _, public) in keys.iter().filter(|it| it.0.index != node.index) {
            let (index, address) = (peer.index, rig.address(peer.index, V4)?.ip());
            let indirect = match (node.index, index) {
                (RelayRig::RELAY, _) => format!(",172.16.1.{index}/32"),
                (_, RelayRig::RELAY) => ",172.16.1.0/24".to_owned(),
                _ => String::new(),
            };
            line += &format!(
                " peer {} endpoint {address}:51820 allowed-ips 172.16.0.{index}/32{indirect}",
                public.trim()
            );
        }
        command::capture_with_input(node.netns.command("wg").args(line.split(' ')), private)?;
        for subnet in [0, 1] {
            (node.netns).ip(&format!(
                "addr add 172.16.{subnet}.{}/24 dev wg0",
                node.index
            ))?;
        }
    }
    Ok(|node| [0, 1].map(|subnet| (IpAddr::from([172, 16, subnet, node as u8]), 9).into()))
}

#[test]
#[ignore = "a benchmark: `cargo xtask test counted_relay --long`"]
fn relay_spends_at_most_half_the_instructions_of_a_wireguard_hub() -> Result<()> {
    let rig = RelayRig::build()?;
    for node in [2, 3] {
        rig.set_link(node, V4, RelayLink::FORWARDS, WIRE_MTU)?;
    }
    let (relay, destination) = (rig.address(RelayRig::RELAY, V4)?, rig.address(3, V4)?);
    let sender = rig.socket(2, rig.address(2, V4)?)?;
    let receiver = rig.socket(3, destination)?;
    let sizes = [64, 1300];
    let mut ours = Vec::new();
    for size in sizes {
        let direct = cost(&sender, destination, &receiver, size)?;
        ours.push(cost(&sender, relay, &receiver, size)? - direct);
    }

    rig.lab.node(RelayRig::RELAY)?.clear()?;
    let addresses = build_wireguard(&rig)?;
    for (size, ours) in sizes.into_iter().zip(ours) {
        let [direct, indirect] = [0, 1].map(|path| {
            let (from, to) = (addresses(2)[path], addresses(3)[path]);
            cost(&rig.socket(2, from)?, to, &rig.socket(3, to)?, size)
        });
        let hub = indirect? - direct?;
        writeln!(stdout(), "{size} bytes: relay {ours:.0}, hub {hub:.0}")?;
        ensure!(2.0 * ours <= hub, "the relay is too expensive");
    }
    Ok(())
}
