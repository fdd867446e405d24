//! The firewall.

use std::{
    collections::BTreeSet,
    io::Write as _,
    net::UdpSocket,
    process::{Command, Stdio},
    time::Duration,
};

use overlay_agent::kernel::{
    firewall::{self, FirewallCounters},
    links,
    rtnl::Handle,
};
use overlay_core::dataplane::objects::{
    AcceptedTraffic, ChainFamily, Firewall, ForeignChain, GRO_DEVICE, Link, PacketMark,
    SharedFirewall,
};

use super::namespace::{Namespace, attempt, command, inside};

fn nft(script: &str) {
    let mut child = Command::new("nft")
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .spawn()
        .expect("nft");
    child
        .stdin
        .take()
        .unwrap()
        .write_all(script.as_bytes())
        .unwrap();
    assert!(child.wait().unwrap().success(), "{script}");
}

fn wanted(vteps: &[&str]) -> Firewall {
    Firewall {
        port: 4789,
        local_vteps: vteps.iter().map(|vtep| vtep.parse().unwrap()).collect(),
        ..Firewall::default()
    }
}

#[test]
fn firewall_is_set_observed_and_removed() {
    inside(|| async {
        // One that is kept: what others change is seen by it.
        let view = firewall::FirewallView::default();
        assert_eq!(view.observe().await.unwrap(), None);
        firewall::remove().await.unwrap();
        for vteps in [
            &["10.0.0.1", "2001:db8::1"][..],
            &["10.0.0.1"],
            &["2001:db8::1"],
            &["2001:db8:0:0:1::1"],
            &[],
        ] {
            let wanted = wanted(vteps);
            firewall::apply(&wanted).await.unwrap();
            assert_eq!(view.observe().await.unwrap(), Some(wanted.clone()));
            let before = command("nft -a list table inet overlay");
            firewall::apply(&wanted).await.unwrap();
            assert_eq!(
                command("nft -a list table inet overlay"),
                before,
                "it was set again"
            );
        }
        firewall::remove().await.unwrap();
        firewall::remove().await.unwrap();
        assert_eq!(view.observe().await.unwrap(), None);
        assert_eq!(command("nft list tables"), "");
    });
}

#[test]
fn local_process_cannot_send_to_the_port() {
    inside(|| async {
        command("ip link set lo up");
        command("ip link add up0 type veth peer name up1");
        command("ip addr add 10.0.0.1/24 dev up0");
        command("ip addr add 10.0.5.1/24 dev up0");
        command("ip addr add 2001:db8::1/64 dev up0 nodad");
        command("ip link set up0 up");
        command("ip link set up1 up");
        firewall::apply(&wanted(&["10.0.0.1", "2001:db8::1"]))
            .await
            .unwrap();
        assert_eq!(
            firewall::counters().await.unwrap(),
            Some(FirewallCounters::default())
        );
        for (from, to) in [
            ("0.0.0.0:0", "10.0.0.2:4789"),
            ("[::]:0", "[2001:db8::2]:4789"),
            ("0.0.0.0:0", "10.0.0.255:4789"),
        ] {
            let socket = UdpSocket::bind(from).unwrap();
            socket.set_broadcast(true).unwrap();
            let refused = socket.send_to(b"inject", to).unwrap_err();
            assert_eq!(refused.raw_os_error(), Some(libc::EPERM), "{to}");
        }
        let counted = firewall::counters().await.unwrap().unwrap().local_injection;
        assert_eq!(counted.packets, 3);
        assert_eq!(counted.bytes, 34 + 54 + 34);
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.send_to(b"other port", "10.0.0.2:4790").unwrap();
        // VXLAN of other software, which has the port, too.
        let mark = PacketMark {
            value: 0x6000_00a7,
            mask: 0xf000_00ff,
        };
        let shared = Firewall {
            shared: Some(SharedFirewall {
                mark,
                encrypted: true,
            }),
            ..wanted(&["10.0.0.1", "2001:db8::1"])
        };
        firewall::apply(&shared).await.unwrap();
        for to in ["10.0.0.2:4789", "10.0.5.2:4789"] {
            socket.send_to(b"not ours", to).unwrap();
        }
    });
}

/// Echo requests that the IP stack of this namespace has received.
fn echoes() -> u64 {
    let text = command("cat /proc/self/net/snmp");
    let mut icmp = text.lines().filter(|line| line.starts_with("Icmp:"));
    let (names, values) = (icmp.next().unwrap(), icmp.next().unwrap());
    let names = names.split_whitespace();
    let (_, value) = names
        .zip(values.split_whitespace())
        .find(|(name, _)| *name == "InEchos")
        .unwrap();
    value.parse().unwrap()
}

#[test]
fn a_device_of_ours_without_its_program_hands_nothing_to_the_host() {
    inside(|| async {
        let handle = Handle::open().unwrap();
        let stranger = Namespace::new();
        command("ip link set lo up");
        command("ip addr add 10.9.9.9/32 dev lo");
        command("ip link add up0 type veth peer name up1");
        let netns = stranger.path();
        command(&format!("ip link set up1 netns {netns}"));
        command("ip addr add 10.0.0.1/24 dev up0");
        command("ip link set up0 up");
        links::create(&handle, GRO_DEVICE, &Link::VxlanExternal { port: 4789 })
            .await
            .unwrap();
        let mac = links::mac(&handle, GRO_DEVICE).await.unwrap();
        for line in [
            "ip addr add 10.0.0.2/24 dev up1",
            "ip link set up1 up",
            "ip link add vx0 type vxlan id 5000 remote 10.0.0.1 dstport 4789",
            "ip addr add 10.7.0.2/24 dev vx0",
            "ip link set vx0 up",
            "ip route add 10.9.9.9 dev vx0",
            &format!("ip neigh add 10.9.9.9 lladdr {mac} dev vx0"),
        ] {
            stranger.command(line);
        }
        // No answer comes: the host has no route back.
        let ask = || attempt(&format!("nsenter --net={netns} ping -c 1 -W 1 10.9.9.9"));
        ask();
        let without = echoes();
        assert!(without > 0, "without a firewall it reaches the host");
        firewall::apply(&wanted(&["10.0.0.1"])).await.unwrap();
        ask();
        assert_eq!(echoes(), without);
        let counted = firewall::counters().await.unwrap().unwrap().stray;
        assert!(counted.packets > 0);
    });
}

#[test]
fn every_change_to_the_table_is_seen_and_repaired() {
    inside(|| async {
        // One that is kept: what others change is seen by it.
        let view = firewall::FirewallView::default();
        let wanted = wanted(&["10.0.0.1", "2001:db8::1"]);
        for change in [
            "delete table inet overlay; add table inet overlay",
            "flush chain inet overlay output",
            "insert rule inet overlay output accept",
            "add rule inet overlay prerouting udp dport 4789 accept",
            "add element inet overlay vteps4 { 10.0.0.9 }",
            "delete element inet overlay vteps6 { 2001:db8::1 }",
            "add chain inet overlay output { policy drop; }",
            "add chain inet overlay mine",
            "add counter inet overlay mine",
        ] {
            firewall::apply(&wanted).await.unwrap();
            nft(change);
            let observed = view.observe().await.unwrap().unwrap();
            assert_ne!(observed, wanted, "{change}");
            firewall::apply(&wanted).await.unwrap();
            assert_eq!(view.observe().await.unwrap().unwrap(), wanted, "{change}");
        }
        nft("delete table inet overlay");
        assert_eq!(view.observe().await.unwrap(), None);
    });
}

const FOREIGN: &str = "
    table ip filter {
        chain FORWARD { type filter hook forward priority 0; policy drop; counter drop; }
        chain DOCKER { counter drop; }
    }
    table inet firewalld {
        chain prerouting { type filter hook prerouting priority raw + 10; fib saddr . iif oif missing drop; }
        chain input { type filter hook input priority 0; policy drop; }
    }
    table ip nat {
        chain PREROUTING { type nat hook prerouting priority dstnat; }
    }
";

#[test]
fn foreign_chains_accept_packets_of_the_overlay_at_their_head() {
    inside(|| async {
        // One that is kept: what others change is seen by it.
        let view = firewall::FirewallView::default();
        nft(FOREIGN);
        let before = command("nft -s list ruleset");
        let chains = view.foreign_chains().await.unwrap();
        let chain = |family, table: &str, chain: &str, passing| ForeignChain {
            family,
            table: table.into(),
            chain: chain.into(),
            traffic: passing,
        };
        let expected = BTreeSet::from([
            chain(
                ChainFamily::Ip,
                "filter",
                "FORWARD",
                AcceptedTraffic::Reentered,
            ),
            chain(
                ChainFamily::Inet,
                "firewalld",
                "prerouting",
                AcceptedTraffic::Reentered,
            ),
            chain(
                ChainFamily::Inet,
                "firewalld",
                "input",
                AcceptedTraffic::Esp,
            ),
        ]);
        assert_eq!(chains, expected);

        let mut wanted = wanted(&["10.0.0.1"]);
        wanted.accepts = chains;
        firewall::apply(&wanted).await.unwrap();
        assert_eq!(view.observe().await.unwrap().unwrap(), wanted);
        let shown = command("nft list chain ip filter FORWARD");
        let accept = shown.find("iifname \"ovl-in\" counter packets 0 bytes 0 accept");
        assert!(accept.unwrap() < shown.rfind("drop").unwrap(), "{shown}");

        for change in [
            "insert rule ip filter FORWARD counter drop",
            "flush chain ip filter FORWARD",
        ] {
            nft(change);
            assert_ne!(view.observe().await.unwrap().unwrap(), wanted, "{change}");
            firewall::apply(&wanted).await.unwrap();
            assert_eq!(view.observe().await.unwrap().unwrap(), wanted, "{change}");
            let shown = command("nft list chain ip filter FORWARD");
            assert_eq!(shown.matches("ovl-in").count(), 1, "{shown}");
        }

        nft("flush chain ip filter FORWARD; add rule ip filter FORWARD counter drop");
        wanted.accepts.clear();
        firewall::apply(&wanted).await.unwrap();
        firewall::remove().await.unwrap();
        assert_eq!(command("nft -s list ruleset"), before);
    });
}

#[test]
fn a_table_that_only_its_owner_changes_is_named_and_ours_stands() {
    inside(|| async {
        let view = firewall::FirewallView::default();
        // Its owner is the socket of this process, as firewalld's is that of firewalld.
        let mut owner = Command::new("nft")
            .arg("-i")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let mut input = owner.stdin.take().unwrap();
        input
            .write_all(
                b"add table inet firewalld { flags owner; }
                add chain inet firewalld passing { type filter hook forward priority 10; policy accept; }
                add rule inet firewalld passing reject\n",
            )
            .unwrap();
        let mut patience = 500;
        while !command("nft list ruleset").contains("reject") {
            patience -= 1;
            assert!(patience > 0, "the owner's table is not there");
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        assert_eq!(view.foreign_chains().await.unwrap(), BTreeSet::new());
        let owned = view.owned_tables().await.unwrap();
        assert_eq!(owned.len(), 1);
        assert!(
            owned
                .iter()
                .all(|table| table.remedy().contains("firewall-cmd"))
        );

        let mut wanted = wanted(&["10.0.0.1"]);
        firewall::apply(&wanted).await.unwrap();
        assert_eq!(view.observe().await.unwrap(), Some(wanted.clone()));
        // Who tries all the same is refused, and ours stands.
        wanted.accepts = BTreeSet::from([ForeignChain {
            family: ChainFamily::Inet,
            table: "firewalld".into(),
            chain: "passing".into(),
            traffic: AcceptedTraffic::Reentered,
        }]);
        nft("delete table inet overlay");
        let refused = firewall::apply(&wanted).await.unwrap_err().to_string();
        assert!(refused.contains("Operation not permitted"), "{refused}");
        wanted.accepts.clear();
        assert_eq!(view.observe().await.unwrap(), Some(wanted));
        drop(input);
        owner.wait().unwrap();
    });
}

#[test]
fn only_esp_from_peers_passes_an_input_chain_that_drops() {
    inside(|| async {
        let view = firewall::FirewallView::default();
        let peer = Namespace::new();
        command("ip link add up0 type veth peer name up1");
        command(&format!("ip link set up1 netns {}", peer.path()));
        command("ip addr add 10.0.0.1/24 dev up0");
        command("ip link set up0 up");
        peer.command("ip addr add 10.0.0.2/24 dev up1");
        peer.command("ip addr add 10.0.0.3/24 dev up1");
        peer.command("ip link set up1 up");
        nft("table ip filter {
            chain INPUT { type filter hook input priority 0; policy drop; }
        }");
        let mut wanted = wanted(&["10.0.0.1"]);
        wanted.accepts = view.foreign_chains().await.unwrap();
        wanted.esp_from = BTreeSet::from(["10.0.0.2".parse().unwrap()]);
        firewall::apply(&wanted).await.unwrap();
        assert_eq!(view.observe().await.unwrap(), Some(wanted));
        let accepted = || {
            let chain = command("nft list chain ip filter INPUT");
            let packets = chain.split("counter packets ").nth(1).unwrap();
            packets.split(' ').next().unwrap().parse::<u64>().unwrap()
        };
        for (source, passed) in [("10.0.0.3", 0), ("10.0.0.2", 1)] {
            // ESP to begin with: SPI and sequence number.
            let send = format!(
                "import socket;s=socket.socket(socket.AF_INET,socket.SOCK_RAW,50);\
                 s.bind(('{source}',0));s.sendto(bytes(40),('10.0.0.1',0))"
            );
            let path = format!("--net={}", peer.path());
            let sent = Command::new("nsenter")
                .args([&path, "python3", "-c", &send])
                .status();
            assert!(sent.unwrap().success());
            // The first waits for the neighbour's address.
            for _ in 0..100 {
                if accepted() >= passed {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            assert_eq!(accepted(), passed, "{source}");
        }
    });
}

#[test]
fn legacy_iptables_accepts_too_where_it_is_in_use() {
    inside(|| async {
        // One that is kept: what others change is seen by it.
        let view = firewall::FirewallView::default();
        if !attempt("which iptables-legacy").status.success() {
            println!("iptables-legacy is missing: only that it is not needed is tested");
            assert!(view.foreign_chains().await.unwrap().is_empty());
            return;
        }
        if !attempt("iptables-legacy -P FORWARD DROP").status.success() {
            println!("this kernel has no legacy iptables: only that it is not needed is tested");
            assert!(view.foreign_chains().await.unwrap().is_empty());
            return;
        }
        let mut wanted = wanted(&["10.0.0.1"]);
        wanted.accepts = view.foreign_chains().await.unwrap();
        assert!(
            wanted
                .accepts
                .iter()
                .any(|chain| chain.family == ChainFamily::LegacyIp)
        );
        firewall::apply(&wanted).await.unwrap();
        assert_eq!(view.observe().await.unwrap().unwrap(), wanted);
        command("iptables-legacy -I FORWARD -j DROP");
        assert_ne!(view.observe().await.unwrap().unwrap(), wanted);
        firewall::apply(&wanted).await.unwrap();
        assert_eq!(view.observe().await.unwrap().unwrap(), wanted);
        firewall::remove().await.unwrap();
        let left = command("iptables-legacy -S FORWARD");
        assert!(!left.contains("ovl-in"), "{left}");
    });
}
