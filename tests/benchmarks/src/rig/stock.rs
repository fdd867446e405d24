//! Benchmark setups built from standard kernel devices: the data paths of Docker and Flannel, and a
//! minimal best-case setup.

use anyhow::{Context as _, Result, bail};

use super::{
    ENCRYPTED_OVERHEAD, PORT, VNI, VXLAN_OVERHEAD,
    pair::{CONTAINER_IPS, HOST_IPS, HostPair},
};
use crate::{Cipher, cipher::Sa};
use overlay_tests::lab::{Netns, WIRE};

/// The packet mark and XFRM reqid that Docker uses
/// (`moby/libnetwork/drivers/overlay/encryption.go`).
const DOCKER_MARK: u32 = 0x00d0_c4e3;

/// Configures the data path of Docker's overlay driver.
///
/// The VXLAN device is created on the host, so that it sends from there, and is then moved into the
/// network's namespace. It has the flags of `createVxlan` in moby's `ov_utils.go`: learning, proxy
/// and miss notifications.
pub(super) fn docker(pair: &HostPair, cipher: Cipher) -> Result<()> {
    for side in [0, 1] {
        let (host, sandbox) = (&pair.hosts[side], &pair.sandboxes[side]);
        let mtu = mtu(pair, cipher);
        host.ip(&format!(
            "link add vx0 mtu {mtu} type vxlan id {VNI} dstport {PORT} learning proxy l2miss l3miss"
        ))?;
        host.ip(&format!("link set vx0 netns {}", sandbox.name()))?;
        pair.add_bridge(sandbox, side, mtu, HOST_IPS[1 - side])?;
        if cipher.is_encrypted() {
            install_sas(host, side, cipher)?;
            let (own, other) = (HOST_IPS[side], HOST_IPS[1 - side]);
            host.ip(&format!(
                "xfrm policy add src {own} dst {other} proto udp dport {PORT} dir out mark \
                 {DOCKER_MARK:#x} mask 0xffffffff tmpl src {own} dst {other} proto esp spi {:#x} \
                 reqid {DOCKER_MARK} mode transport",
                spi(side)
            ))?;
            install_docker_rules(host)?;
        }
    }
    Ok(())
}

/// Installs the iptables rules of `programMangle` and `programInput` in moby's `encryption.go`.
/// Like Docker, matches the VNI with a classic BPF program if iptables supports that, and otherwise
/// with `u32`.
fn install_docker_rules(host: &Netns) -> Result<()> {
    let vni = VNI << 8;
    let matches = [
        // The program loads the IP header length into X, loads the VNI word of the VXLAN header
        // into A, and compares the VNI.
        format!(
            "-m bpf --bytecode 6,177 0 0 0,64 0 0 12,84 0 0 4294967040,21 0 1 {vni},6 0 0 65535,6 0 0 0"
        ),
        format!("-m u32 --u32 0>>22&0x3C@12&0xFFFFFF00={vni}"),
    ];
    let mut last_error = String::new();
    for program in ["iptables", "iptables-legacy"] {
        for matching in &matches {
            let mangle = format!(
                "-t mangle -A OUTPUT -p udp --dport {PORT} {matching} -j MARK --set-mark {DOCKER_MARK}"
            );
            if let Err(error) = iptables(host, program, &mangle) {
                last_error = format!("{error:#}");
                continue;
            }
            for input in [
                format!(
                    "-m policy --dir in --pol ipsec -p udp --dport {PORT} {matching} -j ACCEPT"
                ),
                format!("-p udp --dport {PORT} {matching} -j DROP"),
            ] {
                iptables(host, program, &format!("-A INPUT {input}"))
                    .with_context(|| format!("failed to install Docker's rules with {program}"))?;
            }
            return Ok(());
        }
    }
    bail!("no iptables variant on this host can match a VNI: {last_error}")
}

/// Runs iptables with whitespace-separated arguments. The value of `--bytecode` contains spaces and
/// is passed as one argument.
fn iptables(host: &Netns, program: &str, arguments: &str) -> Result<()> {
    let mut command = host.command(program);
    command.arg("--wait");
    if let Some((before, rest)) = arguments.split_once("--bytecode ")
        && let Some((code, after)) = rest.split_once(" -j")
    {
        command.args(before.split_whitespace());
        command.args(["--bytecode", code, "-j"]);
        command.args(after.split_whitespace());
    } else {
        command.args(arguments.split_whitespace());
    }
    overlay_tests::lab::command::capture(&mut command, overlay_tests::lab::command::DEFAULT_TIMEOUT)
        .map(drop)
}

/// Configures a bridge and a VXLAN device directly on each host. Without marks and firewall rules,
/// the kernel can cache the route and the IPsec bundle per destination.
pub(super) fn kernel(pair: &HostPair, cipher: Cipher) -> Result<()> {
    for side in [0, 1] {
        let host = &pair.hosts[side];
        let (own, other) = (HOST_IPS[side], HOST_IPS[1 - side]);
        let mtu = mtu(pair, cipher);
        host.ip(&format!(
            "link add vx0 mtu {mtu} type vxlan id {VNI} local {own} dev {WIRE} dstport {PORT} \
             nolearning proxy"
        ))?;
        pair.add_bridge(host, side, mtu, other)?;
        if cipher.is_encrypted() {
            install_sas(host, side, cipher)?;
            host.ip(&format!(
                "xfrm policy add src {own} dst {other} proto udp dport {PORT} dir out tmpl src {own} \
                 dst {other} proto esp spi {:#x} reqid {DOCKER_MARK} mode transport",
                spi(side)
            ))?;
        }
    }
    Ok(())
}

/// Configures Flannel's data path, in which each host routes the subnet of its bridge. The only
/// firewall rule is for egress NAT, and there are no kube-proxy rules. Packets from the bridge
/// traverse the firewall once.
pub(super) fn flannel(pair: &HostPair) -> Result<()> {
    let mtu = mtu(pair, Cipher::Plain);
    for (side, other) in [(0, 1), (1, 0)] {
        let (host, [own, far]) = (&pair.hosts[side], [side + 1, other + 1]);
        pair.attach_container(host, side, mtu, &format!("{}/24", CONTAINER_IPS[side]))?;
        for line in [
            format!(
                "link add vx0 address 02:00:00:00:00:0{own} mtu {mtu} up type vxlan id {VNI} local {} dev {WIRE} \
                 dstport {PORT} nolearning",
                HOST_IPS[side]
            ),
            "link add br0 up type bridge".into(),
            "link set c0 master br0".into(),
            format!("addr add 10.64.{own}.254/24 dev br0"),
            format!("addr add 10.64.{own}.0/32 dev vx0"),
            format!("neigh add 10.64.{far}.0 lladdr 02:00:00:00:00:0{far} dev vx0 nud permanent"),
            format!("route add 10.64.{far}.0/24 via 10.64.{far}.0 dev vx0 onlink"),
        ] {
            host.ip(&line)?;
        }
        let to = HOST_IPS[other];
        host.run(
            "bridge",
            &format!("fdb add 02:00:00:00:00:0{far} dev vx0 dst {to} self permanent"),
        )?;
        host.set_sysctl("net/ipv4/ip_forward", "1")?;
        let _not_loaded = host.set_sysctl("net/bridge/bridge-nf-call-iptables", "0");
        let egress_rule = "-t nat -A POSTROUTING -s 10.64.0.0/16 ! -d 10.64.0.0/16 -j MASQUERADE";
        iptables(host, "iptables", egress_rule)?;
        pair.containers[side].ip(&format!("route add default via 10.64.{own}.254"))?;
    }
    Ok(())
}

/// Returns the MTU that this project's network has on the link (docs/reference/data-plane-file.md).
/// Using it for the competitors keeps the packet sizes comparable.
fn mtu(pair: &HostPair, cipher: Cipher) -> u32 {
    match cipher {
        Cipher::Plain => pair.wire_mtu - VXLAN_OVERHEAD,
        Cipher::AesGcm | Cipher::Null => pair.wire_mtu - ENCRYPTED_OVERHEAD,
    }
}

/// Installs the outbound and the inbound SA on one host.
fn install_sas(host: &Netns, side: usize, cipher: Cipher) -> Result<()> {
    for sender in [side, 1 - side] {
        cipher.install_sa(
            host,
            &Sa {
                source: HOST_IPS[sender].to_owned(),
                destination: HOST_IPS[1 - sender].to_owned(),
                spi: spi(sender),
                reqid: DOCKER_MARK,
                mode: "transport".to_owned(),
                if_id: None,
            },
        )?;
    }
    Ok(())
}

fn spi(sender: usize) -> u32 {
    0x1000 + sender as u32
}
