//! `overlay dataplane show`: prints the data plane's state in the kernel, and how it differs from
//! the most recently applied configuration.

use overlay_reconciler::kernel_report::{self, DataPlaneReport};
use overlay_storage::Directories;

use crate::{
    CliError, Format, FormatArguments, Outcome,
    table::{self, or_dash},
};

pub async fn run(
    directories: Directories,
    arguments: &FormatArguments,
) -> Result<Outcome, CliError> {
    let report = kernel_report::read(directories).await?;
    match arguments.format {
        Format::Json => println!("{}", serde_json::to_string_pretty(&report)?),
        Format::Table => print!("{}", render(&report)),
    }
    let in_sync = report.differences.as_ref().is_none_or(Vec::is_empty);
    Ok(Outcome::success_if(in_sync && report.problems.is_empty()))
}

fn render(report: &DataPlaneReport) -> String {
    let mut text = String::new();
    if !report.loaded {
        text.push_str("The BPF programs are not loaded.\n\n");
    }
    text += &table::render_titled(
        "Networks",
        ["VNI", "NAME", "ENCRYPTED", "REPLICATE", "MTU", "STATE"],
        report.networks.iter().map(|n| {
            [
                n.vni.to_string(),
                or_dash(n.name.clone()),
                yes_no(n.encrypted),
                yes_no(n.replicate),
                or_dash(n.mtu),
                if n.open { "open" } else { "closed" }.into(),
            ]
        }),
    );
    text += &table::render_titled(
        "Peers",
        [
            "INDEX", "NAME", "VTEP", "DEVICE", "PATH MTU", "EPOCH", "SLOT", "LANES", "TX", "RX",
        ],
        report.peers.iter().map(|p| {
            [
                p.index.to_string(),
                or_dash(p.name.clone()),
                p.vtep.clone(),
                or_dash(p.device.clone()),
                or_dash(p.path_mtu),
                p.epoch.to_string(),
                p.slot.to_string(),
                if p.lanes == 0 {
                    "closed".into()
                } else {
                    p.lanes.to_string()
                },
                format!("{} ({} B)", p.tx_packets, p.tx_bytes),
                format!("{} ({} B)", p.rx_packets, p.rx_bytes),
            ]
        }),
    );
    text += &table::render_titled(
        "Security associations",
        [
            "SPI",
            "DIR",
            "PATH",
            "PEER",
            "EPOCH",
            "SLOT",
            "LANE",
            "KEY",
            "PACKETS",
            "BYTES",
            "REPLAYED",
            "WINDOW",
            "INTEGRITY",
        ],
        report.security_associations.iter().map(|sa| {
            [
                sa.spi.clone(),
                sa.direction.into(),
                format!("{} → {}", sa.source, sa.destination),
                or_dash(sa.peer),
                or_dash(sa.epoch),
                sa.slot.to_string(),
                sa.lane.to_string(),
                or_dash(sa.key_id.clone()),
                sa.packets.to_string(),
                sa.bytes.to_string(),
                sa.replayed.to_string(),
                sa.outside_window.to_string(),
                sa.integrity_failed.to_string(),
            ]
        }),
    );
    text += &table::render_titled(
        "Endpoints",
        ["VNI", "MAC", "ADDRESSES", "LOCATION", "ALTERED"],
        report.endpoints.iter().map(|e| {
            [
                e.vni.to_string(),
                e.mac.clone(),
                e.addresses.join(" "),
                e.location.clone(),
                or_dash(e.altered.clone()),
            ]
        }),
    );
    if report.policy_maps.iter().any(|it| it.entries > 0) {
        text += &table::render_titled(
            "Network policies",
            ["MAP", "ENTRIES", "CAPACITY"],
            report
                .policy_maps
                .iter()
                .map(|m| [m.map.into(), m.entries.to_string(), m.capacity.to_string()]),
        );
    }
    text += &table::render_titled(
        "Programs",
        ["PROGRAM", "DEVICE"],
        report
            .attachments
            .iter()
            .map(|a| [a.program.clone(), a.device.clone()]),
    );
    text += &table::render_titled(
        "Drops",
        ["REASON", "WHERE", "PACKETS", "BYTES", "MEANING"],
        report.drops.iter().map(|d| {
            [
                d.reason.into(),
                d.direction.into(),
                d.packets.to_string(),
                d.bytes.to_string(),
                d.text.into(),
            ]
        }),
    );
    text += &table::render_titled(
        "Drops by XFRM and the firewall",
        ["COUNTER", "PACKETS", "BYTES", "MEANING"],
        report.kernel_drops.iter().map(|d| {
            [
                d.counter.clone(),
                or_dash(d.packets),
                or_dash(d.bytes),
                d.text.into(),
            ]
        }),
    );
    match &report.differences {
        None => text.push_str("No data-plane file has been applied.\n"),
        Some(steps) if steps.is_empty() => {
            text.push_str("The kernel matches the applied state.\n");
        }
        Some(steps) => {
            text.push_str(
                "The kernel differs from the applied state. These steps would reconcile it:\n",
            );
            for step in steps {
                text += &format!("  {step}\n");
            }
        }
    }
    for problem in &report.problems {
        text += &format!("{problem}\n");
    }
    text
}

fn yes_no(yes: bool) -> String {
    if yes { "yes" } else { "no" }.into()
}
