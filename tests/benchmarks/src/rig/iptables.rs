//! Installs the iptables rules of the setups that reproduce Docker.

use anyhow::Result;

use overlay_tests::lab::{Netns, command::capture_with_input};

/// Returns `rules` for TCP and for UDP, with the word `PROTOCOL` replaced.
pub(super) fn for_each_protocol(rules: &str) -> String {
    ["tcp", "udp"]
        .map(|protocol| rules.replace("PROTOCOL", protocol))
        .join("\n")
}

pub(super) fn restore_rules(netns: &Netns, rules: &str) -> Result<()> {
    let lines: Vec<_> = rules.lines().map(str::trim).collect();
    let input = lines.join("\n") + "\n";
    capture_with_input(&mut netns.command("iptables-restore"), &input).map(drop)
}
