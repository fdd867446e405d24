//! Renders benchmark results as plain text for the terminal.

use super::compare::{self, TOLERANCE};
use super::ratios::{self, LabelledRatio, OURS};
use super::results::{BenchResults, BenchRun};
use crate::table;

/// Renders all result tables, followed by the notes, the repeatability summary and the selected
/// ratios.
pub fn render(results: &BenchResults) -> String {
    let mut text = String::new();
    for setting in results.settings() {
        let Some(run) = results.first_run(setting) else {
            continue;
        };
        text.push_str(&format!("\n{} (Linux {})\n", setting.title(), run.kernel));
        text.push_str(&table::render(&rows(run)));
    }
    for report in &results.reports {
        text.push_str(&format!(
            "\n{} (Linux {})\n",
            report.detail.title(),
            report.kernel
        ));
        for rows in report.tables() {
            text.push_str(&table::render(&rows));
        }
    }
    for line in results.notes.iter().chain(&results.failures) {
        text.push_str(&format!("\n{line}"));
    }
    if let Some(line) = repeatability_summary(results) {
        text.push_str(&format!("\n{line}\n"));
    }
    let selected = ratios::compute(results);
    if !selected.is_empty() {
        text.push_str("\nSelected ratios (ours divided by the other setup)\n");
        text.push_str(&table::render(&ratio_rows(&selected)));
    }
    text
}

/// Builds a table with one row per load and metric, and one column per competitor. A cell holds the
/// median, and for rates also the spread if it is at least 0.1 %. A batched setting shows the
/// median and the quartiles of its ratios instead of the spread.
pub fn rows(run: &BenchRun) -> Vec<Vec<String>> {
    let competitors = run.competitors();
    let is_batched = run.setting.is_batched();
    let mut rows = vec![
        std::iter::once("load")
            .chain(competitors.iter().copied())
            .map(str::to_owned)
            .collect(),
    ];
    let row = |name: String, cell: &dyn Fn(&str) -> Option<String>| -> Option<Vec<String>> {
        let cells: Vec<Option<String>> = competitors.iter().map(|c| cell(c)).collect();
        cells.iter().any(Option::is_some).then(|| {
            let cells = cells.into_iter().map(|cell| cell.unwrap_or("–".to_owned()));
            std::iter::once(name).chain(cells).collect()
        })
    };
    for load in run.loads() {
        let (unit, scale) = unit(load);
        rows.extend(row(format!("{load}, {unit}"), &|competitor| {
            let summary = run.summary(load, competitor)?;
            let median = format_number(summary.median / scale);
            Some(if summary.spread >= 0.001 && !is_batched {
                format!("{median} ±{:.1}%", summary.spread * 50.0)
            } else {
                median
            })
        }));
        rows.extend(row(
            "  ours ÷ column (quartiles)".to_owned(),
            &|competitor| {
                let [low, median, high] = run.round_ratios(load, OURS, competitor)?;
                (is_batched && competitor != OURS)
                    .then(|| format!("{median:.2} ({low:.2}–{high:.2})"))
            },
        ));
        for (name, title, scale) in [
            ("p50_us", "p50, µs", 1.0),
            ("p99_us", "p99, µs", 1.0),
            ("lost_percent", "lost, %", 1.0),
            ("gro_segments", "datagrams per message", 1.0),
            ("stream_bit_per_s", "stream, Mbit/s", 1e6),
            ("connections_per_s", "connections/s", 1.0),
        ] {
            rows.extend(row(format!("  {title}"), &|competitor| {
                let summary = run.detail_summary(load, competitor, name)?;
                Some(format_number(summary.median / scale))
            }));
        }
    }
    rows
}

/// Returns the display unit for a load, and the divisor that converts a measured value to that
/// unit. The name of the load may start with a path, as in `egress/udp-64`.
pub fn unit(load: &str) -> (&'static str, f64) {
    match load.split_once('/').map_or(load, |(_, load)| load) {
        "tcp-1" | "tcp-8" | "big-tcp" => ("Mbit/s", 1e6),
        "udp-64" | "udp-1400" | "udp-gso" => ("kpacket/s", 1e3),
        "connections" => ("1/s", 1.0),
        _ => ("round trips/s", 1.0),
    }
}

/// Formats a number with two decimal places below 10, one below 100, and none otherwise.
fn format_number(value: f64) -> String {
    match value.abs() {
        value if value >= 100.0 || value == 0.0 => format!("{:.0}", value),
        value if value >= 10.0 => format!("{value:.1}"),
        value => format!("{value:.2}"),
    }
}

/// Describes how closely the second run's ratios match the first run's. Returns `None` if nothing
/// was measured twice.
pub fn repeatability_summary(results: &BenchResults) -> Option<String> {
    let repeats = compare::repeated_ratios(results);
    let worst = repeats.first()?;
    let within = repeats
        .iter()
        .filter(|repeat| repeat.difference() <= TOLERANCE)
        .count();
    Some(format!(
        "In a second run, {within} of {} instruction-counted ratios were within {:.0} % of the first \
         run. The largest difference was {:.2} % ({} {} against {}: {:.3}, then {:.3})",
        repeats.len(),
        TOLERANCE * 100.0,
        worst.difference() * 100.0,
        worst.setting,
        worst.load,
        worst.against,
        worst.first,
        worst.second,
    ))
}

/// Builds the "Selected ratios" table, including its header row.
pub fn ratio_rows(selected: &[LabelledRatio]) -> Vec<Vec<String>> {
    let header = ["setting · load · comparison", "ratio"].map(str::to_owned);
    let rows = selected
        .iter()
        .map(|entry| vec![entry.label.clone(), format!("{:.2}", entry.ratio)]);
    std::iter::once(header.into()).chain(rows).collect()
}
