//! Checks that a host's own NAT rules and connection tracking do not affect the overlay's underlay
//! packets.

use anyhow::{Context as _, Result, ensure};

use crate::lab::{Family, Lab, Netns, WIRE, command, traffic::Ping};

/// nftables rules that SNAT all outgoing traffic to an unreachable address, and that count tracked
/// and untracked underlay packets.
///
/// Packets on their way to IPsec are not counted as tracked. They are either in a separate
/// conntrack zone, or a flowtable has bypassed conntrack, in which case their state is `invalid`.
const RULES: &str = r#"
table inet judge {
  counter tracked {}
  counter untracked {}
  chain judge {
    ct zone 28534 return
    ct state untracked counter name untracked return
    iifname ovl-in ct state invalid return
    counter name tracked
  }
  chain received {
    type filter hook prerouting priority -150
    meta l4proto esp jump judge
    udp dport { 4500, 4789 } jump judge
  }
  chain sent {
    type filter hook postrouting priority 150
    meta l4proto esp jump judge
    udp dport { 4500, 4789 } jump judge
  }
}
table ip admin {
  counter changed {}
  chain sent {
    type nat hook postrouting priority 100
    oifname WIRE counter name changed snat to 203.0.113.9
  }
}
table ip6 admin {
  counter changed {}
  chain sent {
    type nat hook postrouting priority 100
    oifname WIRE counter name changed snat to 2001:db8:ffff::9
  }
}
"#;

/// Loads nftables rules in a namespace.
pub fn nft(netns: &Netns, rules: &str) -> Result<()> {
    command::capture_with_input(netns.command("nft").args(["-f", "-"]), rules).map(drop)
}

/// Installs rules on every node that SNAT all traffic leaving through the underlay device.
pub fn nat_everything(lab: &Lab) -> Result<()> {
    lab.nodes
        .iter()
        .try_for_each(|node| nft(&node.netns, &RULES.replace("WIRE", WIRE)))
}

/// Checks that the rules of [`nat_everything`] are effective, but that conntrack tracked no
/// underlay packet. Call this after sending overlay traffic.
///
/// Returns the number of untracked underlay packets that passed the netfilter hooks.
pub fn underlay_bypasses_conntrack(lab: &Lab, family: Family) -> Result<u64> {
    let node = lab.node(1)?;
    // The host's own pings are source-NATed, so they get no reply.
    Ping::new(&node.netns, lab.underlay.vtep(2, family)?)
        .count(2)
        .run()?;
    let table = match family {
        Family::V4 => "ip admin changed",
        Family::V6 => "ip6 admin changed",
    };
    let changed = counter_packets(&node.netns, table)?;
    ensure!(changed > 0, "the NAT of the test changes nothing");
    let tracked = counter_packets(&node.netns, "inet judge tracked")?;
    ensure!(
        tracked == 0,
        "{tracked} packets of the underlay are tracked"
    );
    counter_packets(&node.netns, "inet judge untracked")
}

fn counter_packets(netns: &Netns, counter: &str) -> Result<u64> {
    let text = netns.run("nft", &format!("list counter {counter}"))?;
    text.split_whitespace()
        .skip_while(|word| *word != "packets")
        .nth(1)
        .and_then(|packets| packets.parse().ok())
        .with_context(|| format!("no packets in `{text}`"))
}
