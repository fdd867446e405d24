//! `cargo xtask sim`: simulates gossip at several cluster sizes, and reports the results as a table
//! and a plot.

use std::{fmt::Write as _, fs, path::PathBuf, process::Command};

use anyhow::{Context as _, Result};
use clap::Args;
use serde::Deserialize;

use crate::{command, ui, workspace::Workspace};

#[derive(Debug, Args)]
pub struct Arguments {
    /// Cluster sizes to simulate, in nodes. 500 nodes take a few minutes
    #[arg(long, value_delimiter = ',', default_value = "3,25,100,500")]
    sizes: Vec<usize>,
    /// Random seed. The same seed always gives the same results
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Fraction of datagrams that are lost, from 0 to less than 1
    #[arg(long, default_value_t = 0.01)]
    loss: f64,
    /// Output file for the plot (default: gossip.svg in Cargo's target directory)
    #[arg(long)]
    plot: Option<PathBuf>,
}

/// The simulation's measurements for one cluster size.
#[derive(Debug, Deserialize)]
struct GossipResult {
    nodes: f64,
    cold_start: f64,
    idle_datagram_bytes: f64,
    idle_sync_bytes: f64,
    change_median: f64,
    change_worst: f64,
    crash_all: f64,
    heal_records: f64,
    heal_members: f64,
}

/// One of the four charts in the SVG plot.
struct Panel {
    title: &'static str,
    limit: Option<f64>,
    series: &'static [Series],
}

/// One line in a chart: its label, and a function that extracts its value from a result.
type Series = (&'static str, fn(&GossipResult) -> f64);

const PANELS: [Panel; 4] = [
    Panel {
        title: "idle traffic per node, bytes/s",
        limit: None,
        series: &[
            ("total", |report| {
                report.idle_datagram_bytes + report.idle_sync_bytes
            }),
            ("anti-entropy", |report| report.idle_sync_bytes),
        ],
    },
    Panel {
        title: "time for a change to reach all nodes, s",
        limit: Some(3.0),
        series: &[
            ("worst", |report| report.change_worst),
            ("median", |report| report.change_median),
        ],
    },
    Panel {
        title: "cold start and crash detection by all nodes, s",
        limit: None,
        series: &[
            ("cold start", |report| report.cold_start),
            ("crash", |report| report.crash_all),
        ],
    },
    Panel {
        title: "recovery after a 120 s partition, s",
        limit: None,
        series: &[
            ("membership", |report| report.heal_members),
            ("records", |report| report.heal_records),
        ],
    },
];

const WIDTH: f64 = 420.0;
const HEIGHT: f64 = 240.0;
const LEFT_MARGIN: f64 = 56.0;
const MARGIN: f64 = 36.0;
const COLOURS: [&str; 2] = ["#1f5fa8", "#c2571a"];

pub fn run(workspace: &Workspace, arguments: &Arguments) -> Result<()> {
    ui::step("simulating gossip");
    let sizes: Vec<_> = arguments.sizes.iter().map(usize::to_string).collect();
    let mut simulation = Command::new("cargo");
    simulation
        .current_dir(&workspace.root)
        .args([
            "run",
            "--quiet",
            "--release",
            "-p",
            "overlay-simulation",
            "--example",
            "sim",
            "--",
        ])
        .args(["--sizes", &sizes.join(",")])
        .args(["--seed", &arguments.seed.to_string()])
        .args(["--loss", &arguments.loss.to_string()])
        .args(["--format", "json"]);
    let printed = command::capture(&mut simulation)?;
    let reports: Vec<GossipResult> =
        serde_json::from_str(&printed).context("failed to parse the simulation's output")?;
    print!("{}", render_table(&reports));
    let path = match &arguments.plot {
        Some(path) => path.clone(),
        None => workspace.target.join("gossip.svg"),
    };
    fs::write(&path, render_plot(&reports))
        .with_context(|| format!("failed to write `{}`", path.display()))?;
    ui::note(format!("plot: {}", path.display()));
    Ok(())
}

fn render_table(reports: &[GossipResult]) -> String {
    let mut text = format!("{:<60}", "nodes");
    let lines = || {
        PANELS
            .iter()
            .flat_map(|panel| panel.series.iter().map(move |line| (panel, line)))
    };
    for report in reports {
        let _infallible = write!(text, "{:>10.0}", report.nodes);
    }
    text.push('\n');
    for (panel, (name, value)) in lines() {
        let _infallible = write!(text, "{:<60}", format!("{}: {name}", panel.title));
        for report in reports {
            let _infallible = write!(text, "{:>10.2}", value(report));
        }
        text.push('\n');
    }
    text
}

/// Renders the four charts as one SVG image. Each x-axis shows the number of nodes on a logarithmic
/// scale.
fn render_plot(reports: &[GossipResult]) -> String {
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {} {}\" \
         font-family=\"sans-serif\" font-size=\"11\">\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n",
        2.0 * WIDTH,
        2.0 * HEIGHT
    );
    for (index, panel) in PANELS.iter().enumerate() {
        let (x, y) = ((index % 2) as f64 * WIDTH, (index / 2) as f64 * HEIGHT);
        let _infallible = writeln!(svg, "<g transform=\"translate({x} {y})\">");
        draw_panel(&mut svg, panel, reports);
        svg.push_str("</g>\n");
    }
    svg.push_str("</svg>\n");
    svg
}

fn draw_panel(svg: &mut String, panel: &Panel, reports: &[GossipResult]) {
    let values = || {
        panel
            .series
            .iter()
            .flat_map(|(_, value)| reports.iter().map(value))
    };
    let top = values().chain(panel.limit).fold(1e-9, f64::max) * 1.1;
    let logs = || reports.iter().map(|report| report.nodes.log10());
    let (first, last) = (logs().fold(9.0, f64::min), logs().fold(0.0, f64::max));
    let span = (last - first).max(0.1);
    let to_x =
        |nodes: f64| LEFT_MARGIN + (nodes.log10() - first) / span * (WIDTH - LEFT_MARGIN - MARGIN);
    let to_y = |value: f64| HEIGHT - MARGIN - value / top * (HEIGHT - 2.0 * MARGIN);
    let mut out = |line: String| {
        svg.push_str(&line);
        svg.push('\n');
    };
    let (right, bottom) = (WIDTH - MARGIN, HEIGHT - MARGIN);
    out(format!(
        "<text x=\"{LEFT_MARGIN}\" y=\"20\" font-weight=\"bold\">{}</text>",
        panel.title
    ));
    out(format!(
        "<path d=\"M{LEFT_MARGIN} {MARGIN}V{bottom}H{right}\" fill=\"none\" stroke=\"#888\"/>"
    ));
    for share in [0.0, 0.5, 1.0] {
        let value = top / 1.1 * share;
        let y = to_y(value) + 4.0;
        let label = if top < 20.0 {
            format!("{value:.2}")
        } else {
            format!("{value:.0}")
        };
        out(format!(
            "<text x=\"{}\" y=\"{y:.1}\" text-anchor=\"end\">{label}</text>",
            LEFT_MARGIN - 6.0
        ));
    }
    for report in reports {
        let x = to_x(report.nodes);
        let y = bottom + 16.0;
        out(format!(
            "<text x=\"{x:.1}\" y=\"{y}\" text-anchor=\"middle\">{}</text>",
            report.nodes
        ));
    }
    if let Some(limit) = panel.limit {
        let y = to_y(limit);
        out(format!(
            "<path d=\"M{LEFT_MARGIN} {y:.1}H{right}\" stroke=\"#a00\" stroke-dasharray=\"4 4\"/>\
             <text x=\"{right}\" y=\"{:.1}\" text-anchor=\"end\" fill=\"#a00\">regression limit</text>",
            y - 4.0
        ));
    }
    for ((name, value), colour) in panel.series.iter().zip(COLOURS) {
        let point =
            |report: &GossipResult| format!("{:.1},{:.1}", to_x(report.nodes), to_y(value(report)));
        let points: Vec<_> = reports.iter().map(point).collect();
        out(format!(
            "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\"/>",
            points.join(" ")
        ));
        if let Some(report) = reports.last() {
            let y = to_y(value(report)) - 5.0;
            out(format!(
                "<text x=\"{right}\" y=\"{y:.1}\" text-anchor=\"end\" fill=\"{colour}\">{name}</text>"
            ));
        }
    }
}
