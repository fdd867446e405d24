//! Tests underlay devices without an Ethernet header. The egress filter (barrier 3) must be
//! attached to them too. Unencrypted networks need an Ethernet underlay, so a route through such a
//! device must produce an error.

use std::{
    fs::File,
    io::{ErrorKind, Read as _},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::abi::{Direction, DropReason as Reason};
use overlay_tests::{
    hostile::{
        DropCounts,
        craft::{self, Fragment, VXLAN_PORT},
    },
    lab::{Family, Lab, NetworkSpec, NodeSpec, RawSocket, Spec, tunnel},
    testrun::frames,
};

const VNI: u32 = 4097;
const TUNNEL: &str = "tun0";

/// The userspace end of a tun device, which reads the packets that the device transmits.
struct Tun(File);

impl Tun {
    /// Returns whether the device transmits `packet` within about 200 ms. Other packets, such as
    /// the kernel's own, are skipped.
    fn has_transmitted(&mut self, packet: &[u8]) -> Result<bool> {
        let mut buffer = [0; 2048];
        for _ in 0..20 {
            match self.0.read(&mut buffer) {
                Ok(length) if &buffer[..length] == packet => return Ok(true),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    thread::sleep(Duration::from_millis(10));
                }
                Err(error) => return Err(error).context("read from the tun device"),
            }
        }
        Ok(false)
    }
}

#[test]
fn layer_3_underlay_device_gets_audit_program_but_cannot_carry_plain_networks() -> Result<()> {
    let lab = Lab::up(
        Spec::new()
            .network(NetworkSpec::plain("green", VNI))
            .node(NodeSpec::new().container("a", &["green"]))
            .node(NodeSpec::new().container("b", &["green"])),
    )?;
    let node = lab.node(1)?;
    let vtep = |index| lab.underlay.vtep(index, Family::V4);
    let (own, peer) = (vtep(1)?, vtep(2)?);
    let mut tun = Tun(tunnel::open_tun(&node.netns, TUNNEL, libc::O_NONBLOCK)?);
    node.netns.ip(&format!("link set {TUNNEL} up"))?;

    // The audit program is attached even though the device carries no overlay traffic yet.
    let applied = node.apply(&lab.keyring)?;
    ensure!(
        applied
            .stdout
            .contains(&format!("attach underlay_audit_l3 to {TUNNEL}")),
        "{applied:?}"
    );

    // The warning precedes the request to the agent, so it needs no running agent.
    node.netns
        .ip(&format!("addr add 198.51.100.1/32 dev {TUNNEL}"))?;
    for (address, warns) in [("198.51.100.1".to_owned(), true), (own.to_string(), false)] {
        let mut init = node.overlay()?;
        init.arg("--socket").arg(lab.directory().join("no-agent"));
        let stderr = init
            .args(["init", "--advertise", &address])
            .output()?
            .stderr;
        let stderr = String::from_utf8_lossy(&stderr);
        ensure!(
            stderr.contains("a tunnel device") == warns,
            "{address}: {stderr}"
        );
    }

    let socket = RawSocket::open(&node.netns, TUNNEL)?;
    let vxlan = |vni| frames::udp(50_000, VXLAN_PORT, &frames::vxlan(vni, &[0x5a; 60]));
    let packet = |protocol, fragment, payload: &[u8]| {
        craft::ip_packet(own, peer, protocol, fragment, payload)
    };
    for (name, packet, reason) in [
        (
            "injected VXLAN",
            packet(frames::UDP, Fragment::Whole, &vxlan(VNI)),
            Some(Reason::LocalInjection),
        ),
        (
            "VXLAN of an unknown VNI",
            packet(frames::UDP, Fragment::Whole, &vxlan(5000)),
            Some(Reason::CleartextEncryptedVni),
        ),
        (
            "a fragment",
            packet(frames::UDP, Fragment::Last { offset: 20 }, &vxlan(VNI)),
            Some(Reason::UnderlayFragment),
        ),
        (
            "ESP",
            packet(frames::ESP, Fragment::Whole, &[0x5a; 80]),
            None,
        ),
        (
            "UDP to another port",
            packet(
                frames::UDP,
                Fragment::Whole,
                &frames::udp(50_000, 53, &[0x5a; 40]),
            ),
            None,
        ),
    ] {
        let before = DropCounts::read(node)?;
        // The send call fails with `ENOBUFS` when TC drops the packet.
        let sent = socket.send(&packet);
        ensure!(sent.is_ok() == reason.is_none(), "{name}: {sent:?}");
        let transmitted = tun.has_transmitted(&packet)?;
        let dropped = DropCounts::read(node)?.since(&before);
        ensure!(
            transmitted == reason.is_none(),
            "{name}: left {transmitted}, {dropped}"
        );
        if let Some(reason) = reason {
            dropped.check_at_least(1, reason, Direction::ToUnderlay)?;
        }
    }

    lab.ping("a", "b", "green")?.expect_no_loss()?;
    node.netns
        .ip(&format!("route add {peer}/32 dev {TUNNEL}"))?;
    let applied = node.try_apply(&lab.keyring)?;
    ensure!(
        applied.status == 1 && applied.stderr.contains("does not carry Ethernet frames"),
        "{applied:?}"
    );
    ensure!(lab.ping("a", "b", "green")?.run()?.received == 0);
    // A second apply reports the same error and changes nothing.
    let again = node.try_apply(&lab.keyring)?;
    ensure!(again.status == 1 && again.changes()? == 0, "{again:?}");

    node.netns
        .ip(&format!("route del {peer}/32 dev {TUNNEL}"))?;
    node.apply(&lab.keyring)?;
    lab.ping("a", "b", "green")?.expect_no_loss()?;
    Ok(())
}
