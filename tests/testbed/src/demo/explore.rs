//! Implements the demo's `--keep` option, which leaves the cluster running for the user to explore.

use std::{io::IsTerminal as _, process::Command};

use anyhow::{Context as _, Result};

use super::report::Report;
use crate::{cluster::Cluster, lab::WIRE};

/// Prints commands for exploring the cluster. Then starts a shell, or waits for standard input to
/// close if it is not a terminal.
///
/// The cluster cannot outlive the demo, because the agents are children of this process.
pub fn keep_running(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let lab = &cluster.lab;
    let node = lab.node(1)?;
    let (netns, pins) = (
        node.netns.name().to_owned(),
        node.pins().display().to_string(),
    );
    let a = lab.netns("a")?.name().to_owned();
    let ip = lab.ip("b", "blue")?;
    report.title("Commands to explore the cluster");
    report.print(&format!(
        "nsenter --net=/run/netns/{netns} tcpdump -ni {WIRE} 'esp or udp port 4789'"
    ));
    report.print(&format!("nsenter --net=/run/netns/{a} ping {ip}"));
    report.print(&format!(
        "nsenter --net=/run/netns/{netns} ip -s xfrm policy"
    ));
    report.print(&format!(
        "nsenter --net=/run/netns/{netns} bpftool net show"
    ));
    report.print(&format!("bpftool map dump pinned {pins}/v1/maps/endpoints"));
    report.print(&format!(
        "OVERLAY_SOCKET={} {} status",
        cluster.agent(1)?.socket().display(),
        crate::lab::overlay_binary()?.display()
    ));
    if std::io::stdin().is_terminal() {
        report.print("\nStarting a shell. The demo cluster is deleted when you exit the shell.");
        Command::new("bash")
            .status()
            .context("failed to start bash")?;
        return Ok(());
    }
    report.print(
        "\nStandard input is not a terminal, so no shell is started. The demo cluster is deleted \
         when standard input is closed.",
    );
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())
        .context("failed to read standard input")?;
    Ok(())
}
