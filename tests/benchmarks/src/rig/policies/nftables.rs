//! The benchmark's policies as nftables rules with sets and connection tracking.

use std::{fmt::Write as _, io::ErrorKind, net::IpAddr};

use anyhow::Result;
use overlay_policy::PolicyDirection::{self, Egress, Ingress};

use super::{Policy, expect_no_rules, expect_probes};
use crate::rig::{PORT, Rig, RigSetup};
use overlay_tests::lab::{Netns, command::capture_with_input};

/// The form in which the rules list the allowed connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuleLayout {
    /// One set of addresses, protocols and ports per direction. A new connection needs one hash
    /// lookup, whatever the number of policies. This is the best case for nftables.
    OneSet,
    /// One set of addresses per selector, and one rule for each port of each policy.
    RulePerPolicy,
}

/// Replaces the rig's nftables rules with the equivalent of `count` policies. Fails unless both ends
/// then enforce them.
///
/// The kernel rig gets the rules in the forward hook of each host's bridge. This project's data path
/// bypasses the hosts' netfilter hooks, so its rig gets the rules inside the containers.
pub fn install_nftables(rig: &Rig, count: u16, layout: RuleLayout) -> Result<()> {
    let ends = rig.container_addresses()?;
    let policies = Policy::list(count, ends);
    let (family, hooks, untracked) = match &rig.setup {
        RigSetup::Lab(_) => ("ip", &["input", "output"][..], String::new()),
        RigSetup::Pair(_) => ("bridge", &["forward"][..], untracked_vxlan()),
    };
    for (netns, local) in namespaces(rig)?.into_iter().zip(ends) {
        let body = table_body(&policies, layout, hooks, local)?;
        let script = format!("flush ruleset\n{untracked}table {family} policies {{\n{body}}}\n");
        capture_with_input(netns.command("nft").args(["-f", "-"]), &script)?;
    }
    expect_probes(rig, ErrorKind::TimedOut)
}

/// Removes the rules, and with them the connection tracking.
pub fn remove_nftables(rig: &Rig) -> Result<()> {
    for netns in namespaces(rig)? {
        netns.run("nft", "flush ruleset")?;
    }
    expect_no_rules(rig)
}

/// Returns the namespaces that hold the rules of the client and of the server.
fn namespaces(rig: &Rig) -> Result<[&Netns; 2]> {
    Ok(match &rig.setup {
        RigSetup::Lab(_) => rig.load_path().map(|path| [path.client, path.server])?,
        RigSetup::Pair(pair) => pair.hosts.each_ref(),
    })
}

/// Returns a table that exempts the outer packets from connection tracking, so that each host tracks
/// a packet only once.
fn untracked_vxlan() -> String {
    let chains = ["prerouting", "output"].map(|hook| {
        format!(
            "chain {hook} {{\ntype filter hook {hook} priority raw\nudp dport {PORT} notrack\n}}\n"
        )
    });
    format!("table ip underlay {{\n{}}}\n", chains.concat())
}

/// Returns the sets and chains for the endpoint with the address `local`.
fn table_body(
    policies: &[Policy],
    layout: RuleLayout,
    hooks: &[&str],
    local: IpAddr,
) -> Result<String> {
    let mut body = String::new();
    if layout == RuleLayout::RulePerPolicy {
        for Policy { role, peers, .. } in policies {
            let peers: Vec<_> = peers.iter().map(IpAddr::to_string).collect();
            body += &set(role, "ipv4_addr", &peers);
        }
    }
    for direction in [Ingress, Egress] {
        body += &endpoint_chain(policies, layout, direction)?;
    }
    for hook in hooks {
        writeln!(body, "chain {hook} {{\ntype filter hook {hook} priority 0")?;
        writeln!(body, "ct state established,related accept")?;
        writeln!(body, "ip saddr vmap {{ {local} : jump check_egress }}")?;
        writeln!(body, "ip daddr vmap {{ {local} : jump check_ingress }}\n}}")?;
    }
    Ok(body)
}

/// Returns a chain that returns for the allowed connections, and drops all others.
fn endpoint_chain(
    policies: &[Policy],
    layout: RuleLayout,
    direction: PolicyDirection,
) -> Result<String> {
    let remote = match direction {
        Ingress => "ip saddr",
        Egress => "ip daddr",
    };
    let (mut elements, mut rules) = (Vec::new(), String::new());
    for policy in policies {
        for (protocol, port) in policy.ports(direction) {
            let (role, peers) = (&policy.role, policy.peers.iter());
            match layout {
                RuleLayout::OneSet => {
                    elements.extend(peers.map(|peer| format!("{peer} . {protocol} . {port}")));
                }
                // The port comes first, because comparing it is cheaper than a set lookup.
                RuleLayout::RulePerPolicy => {
                    writeln!(rules, "{protocol} dport {port} {remote} @{role} return")?;
                }
            }
        }
    }
    let mut text = String::new();
    if layout == RuleLayout::OneSet {
        let name = format!("allowed_{direction}");
        text += &set(&name, "ipv4_addr . inet_proto . inet_service", &elements);
        writeln!(rules, "{remote} . meta l4proto . th dport @{name} return")?;
    }
    writeln!(text, "chain check_{direction} {{\n{rules}drop\n}}")?;
    Ok(text)
}

fn set(name: &str, key_type: &str, elements: &[String]) -> String {
    let elements = elements.join(", ");
    format!("set {name} {{\ntype {key_type}\nelements = {{ {elements} }}\n}}\n")
}
