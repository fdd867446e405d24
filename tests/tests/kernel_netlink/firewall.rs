//! Tests the overlay's nftables table, and the accept rules that the agent adds to other firewalls.

use std::{
    collections::BTreeSet,
    io::Write as _,
    net::UdpSocket,
    process::{Command, Stdio},
    time::Duration,
};

use overlay_dataplane::objects::{
    AcceptedTraffic, ChainFamily, Firewall, ForeignChain, GRO_DEVICE, Link, PacketMark,
    SharedFirewall,
};
use overlay_firewall::{self as firewall, FirewallCounters};
use overlay_kernel::{devices::links, rtnl::Handle};

use super::namespace::{Namespace, command, in_new_netns, try_command};

pub fn nft(script: &str) {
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

pub fn desired_firewall(vteps: &[&str]) -> Firewall {
    Firewall {
        port: 4789,
        local_vteps: vteps.iter().map(|vtep| vtep.parse().unwrap()).collect(),
        ..Firewall::default()
    }
}

#[test]
fn firewall_is_set_observed_and_removed() {
    in_new_netns(|| async {
        // Reuse one `FirewallView` throughout, to check that it notices later changes.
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
            let desired = desired_firewall(vteps);
            firewall::apply(&desired).await.unwrap();
            assert_eq!(view.observe().await.unwrap(), Some(desired.clone()));
            let before = command("nft -a list table inet overlay");
            firewall::apply(&desired).await.unwrap();
            assert_eq!(
                command("nft -a list table inet overlay"),
                before,
                "the unchanged table was rewritten"
            );
        }
        firewall::remove().await.unwrap();
        firewall::remove().await.unwrap();
        assert_eq!(view.observe().await.unwrap(), None);
        assert_eq!(command("nft list tables"), "");
    });
}

#[test]
fn local_process_cannot_send_to_the_vxlan_port() {
    in_new_netns(|| async {
        command("ip link set lo up");
        command("ip link add up0 type veth peer name up1");
        command("ip addr add 10.0.0.1/24 dev up0");
        command("ip addr add 10.0.5.1/24 dev up0");
        command("ip addr add 2001:db8::1/64 dev up0 nodad");
        command("ip link set up0 up");
        command("ip link set up1 up");
        firewall::apply(&desired_firewall(&["10.0.0.1", "2001:db8::1"]))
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
            let error = socket.send_to(b"inject", to).unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::EPERM), "{to}");
        }
        let counter = firewall::counters().await.unwrap().unwrap().local_injection;
        assert_eq!(counter.packets, 3);
        assert_eq!(counter.bytes, 34 + 54 + 34);
        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
        socket.send_to(b"other port", "10.0.0.2:4790").unwrap();
        // When other software shares the port, its VXLAN packets must pass.
        let mark = PacketMark {
            value: 0x6000_00a7,
            mask: 0xf000_00ff,
        };
        let shared = Firewall {
            shared: Some(SharedFirewall {
                mark,
                encrypted: true,
            }),
            ..desired_firewall(&["10.0.0.1", "2001:db8::1"])
        };
        firewall::apply(&shared).await.unwrap();
        for to in ["10.0.0.2:4789", "10.0.5.2:4789"] {
            socket.send_to(b"not ours", to).unwrap();
        }
    });
}

/// Returns the number of ICMP echo requests that this namespace has received.
fn icmp_echo_count() -> u64 {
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
fn overlay_device_without_bpf_program_delivers_nothing_to_host() {
    in_new_netns(|| async {
        let handle = Handle::open().unwrap();
        let remote = Namespace::new();
        command("ip link set lo up");
        command("ip addr add 10.9.9.9/32 dev lo");
        command("ip link add up0 type veth peer name up1");
        let netns = remote.path();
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
            remote.command(line);
        }
        // The ping gets no reply, because the host has no return route. Count the received requests
        // instead.
        let ping = || try_command(&format!("nsenter --net={netns} ping -c 1 -W 1 10.9.9.9"));
        ping();
        let without = icmp_echo_count();
        assert!(
            without > 0,
            "without a firewall, the ping must reach the host"
        );
        firewall::apply(&desired_firewall(&["10.0.0.1"]))
            .await
            .unwrap();
        ping();
        assert_eq!(icmp_echo_count(), without);
        let counter = firewall::counters().await.unwrap().unwrap().stray;
        assert!(counter.packets > 0);
    });
}

#[test]
fn nftables_table_drift_is_detected_and_repaired() {
    in_new_netns(|| async {
        // Reuse one `FirewallView` throughout, to check that it notices external changes.
        let view = firewall::FirewallView::default();
        let desired = desired_firewall(&["10.0.0.1", "2001:db8::1"]);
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
            firewall::apply(&desired).await.unwrap();
            nft(change);
            let observed = view.observe().await.unwrap().unwrap();
            assert_ne!(observed, desired, "{change}");
            firewall::apply(&desired).await.unwrap();
            assert_eq!(view.observe().await.unwrap().unwrap(), desired, "{change}");
        }
        nft("delete table inet overlay");
        assert_eq!(view.observe().await.unwrap(), None);
    });
}

const FOREIGN_RULESET: &str = "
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
fn accept_rules_are_inserted_first_in_foreign_chains() {
    in_new_netns(|| async {
        // Reuse one `FirewallView` throughout, to check that it notices external changes.
        let view = firewall::FirewallView::default();
        nft(FOREIGN_RULESET);
        let before = command("nft -s list ruleset");
        let chains = view.foreign_chains().await.unwrap();
        let chain = |family, table: &str, chain: &str, traffic| ForeignChain {
            family,
            table: table.into(),
            chain: chain.into(),
            traffic,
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

        let mut desired = desired_firewall(&["10.0.0.1"]);
        desired.accepts = chains;
        firewall::apply(&desired).await.unwrap();
        assert_eq!(view.observe().await.unwrap().unwrap(), desired);
        let output = command("nft list chain ip filter FORWARD");
        let accept = output.find("iifname \"ovl-in\" counter packets 0 bytes 0 accept");
        assert!(accept.unwrap() < output.rfind("drop").unwrap(), "{output}");

        for change in [
            "insert rule ip filter FORWARD counter drop",
            "flush chain ip filter FORWARD",
        ] {
            nft(change);
            assert_ne!(view.observe().await.unwrap().unwrap(), desired, "{change}");
            firewall::apply(&desired).await.unwrap();
            assert_eq!(view.observe().await.unwrap().unwrap(), desired, "{change}");
            let output = command("nft list chain ip filter FORWARD");
            assert_eq!(output.matches("ovl-in").count(), 1, "{output}");
        }

        nft("flush chain ip filter FORWARD; add rule ip filter FORWARD counter drop");
        desired.accepts.clear();
        firewall::apply(&desired).await.unwrap();
        firewall::remove().await.unwrap();
        assert_eq!(command("nft -s list ruleset"), before);
    });
}

#[test]
fn table_owned_by_another_process_is_reported_and_overlay_table_is_installed() {
    in_new_netns(|| async {
        let view = firewall::FirewallView::default();
        // The netlink socket of this `nft` process owns the table, just as firewalld owns its
        // table.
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
        let mut retries_left = 500;
        while !command("nft list ruleset").contains("reject") {
            retries_left -= 1;
            assert!(retries_left > 0, "the owned table was not created");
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

        let mut desired = desired_firewall(&["10.0.0.1"]);
        firewall::apply(&desired).await.unwrap();
        assert_eq!(view.observe().await.unwrap(), Some(desired.clone()));
        // Adding a rule to the owned table fails, but the overlay's table is still installed.
        desired.accepts = BTreeSet::from([ForeignChain {
            family: ChainFamily::Inet,
            table: "firewalld".into(),
            chain: "passing".into(),
            traffic: AcceptedTraffic::Reentered,
        }]);
        nft("delete table inet overlay");
        let error = firewall::apply(&desired).await.unwrap_err().to_string();
        assert!(error.contains("Operation not permitted"), "{error}");
        desired.accepts.clear();
        assert_eq!(view.observe().await.unwrap(), Some(desired));

        // The remedy for firewalld leads to a rule like this one.
        let remedy = b"insert rule inet firewalld passing iifname { eth9, ovl-in } accept\n";
        input.write_all(remedy).unwrap();
        while !view.owned_tables().await.unwrap().is_empty() {
            retries_left -= 1;
            assert!(retries_left > 0, "the table is still reported");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        drop(input);
        owner.wait().unwrap();
    });
}

#[test]
fn only_esp_from_peers_passes_a_default_drop_input_chain() {
    in_new_netns(|| async {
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
        let mut desired = desired_firewall(&["10.0.0.1"]);
        desired.accepts = view.foreign_chains().await.unwrap();
        desired.esp_from.insert("10.0.0.2".parse().unwrap());
        firewall::apply(&desired).await.unwrap();
        assert_eq!(view.observe().await.unwrap(), Some(desired));
        let accepted = || {
            let chain = command("nft list chain ip filter INPUT");
            let packets = chain.split("counter packets ").nth(1).unwrap();
            packets.split(' ').next().unwrap().parse::<u64>().unwrap()
        };
        for (source, passed) in [("10.0.0.3", 0), ("10.0.0.2", 1)] {
            // Send a minimal ESP packet, long enough for an SPI and a sequence number.
            let send = format!(
                "import socket;s=socket.socket(socket.AF_INET,socket.SOCK_RAW,50);\
                 s.bind(('{source}',0));s.sendto(bytes(40),('10.0.0.1',0))"
            );
            let path = format!("--net={}", peer.path());
            let sent = Command::new("nsenter")
                .args([&path, "python3", "-c", &send])
                .status();
            assert!(sent.unwrap().success());
            // Poll, because the first packet is queued until ARP completes.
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
fn legacy_iptables_gets_accept_rules_when_in_use() {
    in_new_netns(|| async {
        // Reuse one `FirewallView` throughout, to check that it notices external changes.
        let view = firewall::FirewallView::default();
        if !try_command("which iptables-legacy").status.success() {
            println!("SKIPPED: iptables-legacy is not installed");
            assert!(view.foreign_chains().await.unwrap().is_empty());
            return;
        }
        if !try_command("iptables-legacy -P FORWARD DROP")
            .status
            .success()
        {
            println!("SKIPPED: this kernel has no legacy iptables");
            assert!(view.foreign_chains().await.unwrap().is_empty());
            return;
        }
        let mut desired = desired_firewall(&["10.0.0.1"]);
        desired.accepts = view.foreign_chains().await.unwrap();
        assert!(
            desired
                .accepts
                .iter()
                .any(|chain| chain.family == ChainFamily::LegacyIp)
        );
        firewall::apply(&desired).await.unwrap();
        assert_eq!(view.observe().await.unwrap().unwrap(), desired);
        command("iptables-legacy -I FORWARD -j DROP");
        assert_ne!(view.observe().await.unwrap().unwrap(), desired);
        firewall::apply(&desired).await.unwrap();
        assert_eq!(view.observe().await.unwrap().unwrap(), desired);
        firewall::remove().await.unwrap();
        let left = command("iptables-legacy -S FORWARD");
        assert!(!left.contains("ovl-in"), "{left}");
    });
}
