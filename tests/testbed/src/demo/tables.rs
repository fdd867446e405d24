//! Shows the node status, IPsec policies and BPF maps as an operator would inspect them. Keys are
//! never printed.

use std::{process::Command, time::Duration};

use anyhow::Result;

use super::report::Report;
use crate::{cluster::Cluster, lab::command};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of lines of a map dump that the demo prints.
const MAX_DUMP_LINES: usize = 10;

pub fn show(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let node = cluster.lab.node(1)?;
    for arguments in [&["status"][..], &["peers"], &["keys", "status"]] {
        report.title(&format!("overlay {} (node 1)", arguments.join(" ")));
        report.print(&cluster.overlay_allowing_problems(1, arguments)?);
    }
    let egress = &cluster.status(1)?["encryption"]["egress"];
    report.check(
        "no network lets traffic leave the cluster",
        egress.as_array().is_some_and(Vec::is_empty),
        "",
    );

    report.title("ip xfrm policy (node 1)");
    let listing = node.netns.run("ip", "-oneline xfrm policy")?;
    let (blocking, encrypting): (Vec<_>, Vec<_>) =
        listing.lines().partition(|it| it.contains("action block"));
    report.print(&format!(
        "There are {} IPsec policies like the first, one per peer, set of keys and lane (parallel SA).\n\
         The block policy drops tunnel traffic that no other policy encrypts.",
        encrypting.len()
    ));
    for policy in encrypting.first().into_iter().chain(blocking.first()) {
        report.print(&policy.replace('\\', "\n"));
    }
    report.check(
        "a block policy drops unencrypted tunnel traffic",
        !blocking.is_empty(),
        "",
    );

    // Ubuntu's `bpftool` is a wrapper that fails without the tools of the running kernel.
    if command::capture(Command::new("bpftool").arg("version"), COMMAND_TIMEOUT).is_err() {
        report.print("The demo omits the BPF maps, because `bpftool version` fails on this host.");
        return Ok(());
    }
    for map in ["peers", "drops"] {
        let path = node.map_path(map);
        report.title(&format!("bpftool map dump pinned {}", path.display()));
        let mut dump = Command::new("bpftool");
        dump.args(["map", "dump", "pinned"]).arg(path);
        let text = command::capture(&mut dump, COMMAND_TIMEOUT)?;
        let lines: Vec<&str> = text.lines().collect();
        report.print(&lines[..lines.len().min(MAX_DUMP_LINES)].join("\n"));
        if lines.len() > MAX_DUMP_LINES {
            report.print("…");
        }
        let has_field_names = text.contains("\"peer\"") || text.contains("\"reason\"");
        report.check(
            "bpftool shows the map's fields by name",
            has_field_names,
            "",
        );
    }
    Ok(())
}
