//! Checks the measurements in the README against the result files in `docs/development/benchmarks`.

use std::fs;
use std::path::PathBuf;

use super::load;
use super::results::{BenchResults, BenchRun};
use super::setting::Setting;

/// One run of the test `counted_cores`, in instructions per byte on the busiest CPU.
#[derive(serde::Deserialize)]
struct ModelRun {
    kernel: String,
    docker: f64,
    wireguard: f64,
    ours: f64,
}

fn result_path(name: &str) -> PathBuf {
    let root = crate::workspace::root_in_tests();
    root.join("docs/development/benchmarks").join(name)
}

fn results(name: &str) -> BenchResults {
    load(&result_path(name)).unwrap()
}

/// Shortens a release such as `6.12.95+deb12` to `Linux 6.12`.
fn linux(release: &str) -> String {
    let numbers = Vec::from_iter(release.split('.').take(2));
    format!("Linux {}", numbers.join("."))
}

/// Returns this project's rate divided by that of `against`.
fn ratio(run: &BenchRun, load: &str, against: &str) -> f64 {
    run.round_ratios(load, "ours", against).unwrap()[1]
}

fn wall_clock_claims() -> Vec<String> {
    let saved = results("figures.json");
    let run = saved.first_run(Setting::AesGcmNative).unwrap();
    let linux = linux(&run.kernel);
    let row = |label: &str, load: &str| {
        let [docker, wireguard] =
            ["docker", "wireguard-routed"].map(|it| 1.0 / ratio(run, load, it));
        format!("{label}, {linux} | 1 | {docker:.2} | Not measured | {wireguard:.2} |")
    };
    vec![
        format!(
            "On {linux}, it carries {:.1} times as many, and has {:.1} times WireGuard's TCP throughput",
            ratio(run, "udp-64", "docker"),
            ratio(run, "tcp-1", "wireguard-routed"),
        ),
        row("64-byte UDP", "udp-64"),
        row("one TCP stream", "tcp-1"),
    ]
}

fn counted_claims() -> Vec<String> {
    let [oldest, stable] = ["linux-6.1.json", "linux-6.12.json"].map(|file| {
        let saved = results(file);
        let run = saved.first_run(Setting::AesGcmCounted).unwrap();
        (linux(&run.kernel), ratio(run, "udp-64", "docker"))
    });
    let row =
        |(linux, ratio): &(String, f64)| format!("64-byte UDP, {linux} | 1 | {:.2} |", 1.0 / ratio);
    let (linux, ratio) = &stable;
    vec![
        format!("On {linux}, as in Debian 13, it carries {ratio:.2} times as many small packets"),
        row(&oldest),
        row(&stable),
    ]
}

fn model_claims() -> Vec<String> {
    let runs = fs::read(result_path("cores.json")).unwrap();
    let runs: Vec<ModelRun> = serde_json::from_slice(&runs).unwrap();
    let linux = linux(&runs[0].kernel);
    let least_favourable = |other: fn(&ModelRun) -> f64| {
        let ratios = runs.iter().map(|it| it.ours / other(it));
        ratios.fold(0.0, f64::max)
    };
    vec![format!(
        "eight CPUs, {linux} | 1 | {:.2} | Not measured | {:.2} |",
        least_favourable(|it| it.docker),
        least_favourable(|it| it.wireguard),
    )]
}

fn latency_claim() -> String {
    let saved = results("full-link.json");
    let (link, report) = ("20 Mbit/s, fq", &saved.reports[0]);
    let [ours, docker, wireguard] = ["ours", "docker", "wireguard-routed"].map(|setup| {
        let mut rows = report.rows.iter();
        let row =
            rows.find(|it| it["link"] == link && it["load"] == "tcp-8" && it["setup"] == setup);
        row.unwrap()["p99_us"].as_f64().unwrap() / 1000.0
    });
    format!(
        "on a full 20 Mbit/s link with `fq`, {} | {ours:.1} ms | {docker:.1} ms | Not measured | \
         {wireguard:.1} ms |",
        linux(&report.kernel)
    )
}

fn build_time_claim() -> String {
    let page = fs::read_to_string(result_path("control.md")).unwrap();
    let minutes = |command: &str| {
        let row = page.lines().find(|it| it.starts_with(command)).unwrap();
        let cell = row.split('|').nth(2).unwrap();
        cell.trim().parse::<f64>().unwrap().round()
    };
    format!(
        "the first demo takes {} minutes, and the tests then take {}",
        minutes("| First `cargo xtask demo` |"),
        minutes("| `cargo xtask test` after that demo |"),
    )
}

/// Returns a number in `text` that looks like a measurement: it has a unit, or it is a table's cell.
fn find_measurement(text: &str) -> Option<String> {
    const UNITS: [&str; 7] = ["times", "ms", "µs", "%", "Mbit/s", "Gbit/s", "|"];
    let text = text.replace('%', " %");
    let words = Vec::from_iter(text.split(' ').map(|it| it.trim_end_matches([',', '.'])));
    let is_measurement =
        |pair: &&[&str]| pair[0].parse::<f64>().is_ok() && UNITS.contains(&pair[1]);
    words.windows(2).find(is_measurement).map(|it| it.join(" "))
}

#[test]
fn every_measurement_in_the_readme_comes_from_a_result_file() {
    let readme = fs::read_to_string(crate::workspace::root_in_tests().join("README.md")).unwrap();
    // The code blocks show commands and their output.
    let prose = readme
        .split("```")
        .step_by(2)
        .flat_map(str::split_whitespace);
    let mut rest = Vec::from_iter(prose).join(" ");
    let claims = [wall_clock_claims(), counted_claims(), model_claims()].concat();
    for claim in claims
        .into_iter()
        .chain([latency_claim(), build_time_claim()])
    {
        assert!(rest.contains(&claim), "the README must say: {claim}");
        rest = rest.replacen(&claim, "", 1);
    }
    assert_eq!(
        find_measurement(&rest),
        None,
        "add a claim for this measurement"
    );
}

#[test]
fn numbers_with_units_and_table_cells_are_measurements() {
    for text in [
        "it is 3 times as fast",
        "| Rate | 0.5 |",
        "within 20%.",
        "after 4 ms, it",
    ] {
        assert!(find_measurement(text).is_some(), "{text}");
    }
    assert_eq!(
        find_measurement("Linux 6.1 or later, with AES-256-GCM"),
        None
    );
}
