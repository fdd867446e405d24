//! What is aimed at, as ratios of medians, and whether it is met.

use super::record::{Record, Run};
use super::setting::Setting;

/// What is compared of a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Measure {
    /// The rate: at least the bound.
    Rate,
    /// The median time of a round trip: at most the bound.
    Time,
}

/// One ratio of ours to another.
#[derive(Debug)]
struct Target {
    setting: Setting,
    load: &'static str,
    measure: Measure,
    against: &'static str,
    /// Where the other is measured.
    elsewhere: Setting,
    bound: f64,
}

impl Target {
    /// The same against the other's unencrypted network.
    const fn in_clear(self) -> Self {
        Self {
            elsewhere: PlainNewest,
            ..self
        }
    }
}

/// A target held against a record.
#[derive(Debug, PartialEq)]
pub struct Verdict {
    pub what: String,
    pub bound: String,
    /// Ours divided by the other.
    pub ratio: f64,
    pub met: bool,
}

const fn target(
    setting: Setting,
    load: &'static str,
    measure: Measure,
    against: &'static str,
    bound: f64,
) -> Target {
    Target {
        setting,
        load,
        measure,
        against,
        elsewhere: setting,
        bound,
    }
}

use Measure::{Rate, Time};
use Setting::{NullNewest, PlainNewest};

/// Of its rate on the usual kernel, ours keeps this much on the newest.
const KEPT: f64 = 0.97;

const TARGETS: &[Target] = &[
    target(NullNewest, "udp-64", Rate, "docker", 1.55),
    target(NullNewest, "udp-64", Rate, "kernel", 1.25),
    target(NullNewest, "udp-64", Rate, "docker", 0.95).in_clear(),
    target(NullNewest, "udp-round-trip", Time, "docker", 0.7),
    target(NullNewest, "udp-round-trip", Time, "kernel", 0.82),
    target(NullNewest, "tcp-1", Rate, "docker", 1.1),
    target(NullNewest, "tcp-1", Rate, "kernel", 1.05),
    target(NullNewest, "connections", Rate, "docker", 1.4),
    target(NullNewest, "connections", Rate, "kernel", 1.18),
    target(PlainNewest, "udp-64", Rate, "docker", 1.45),
    target(PlainNewest, "udp-64", Rate, "kernel", 1.45),
    target(PlainNewest, "udp-round-trip", Time, "docker", 0.75),
    target(PlainNewest, "udp-round-trip", Time, "kernel", 0.75),
];

/// The targets of which the record has both sides.
pub fn verdicts(record: &Record) -> Vec<Verdict> {
    TARGETS
        .iter()
        .filter_map(|target| {
            let runs = [target.setting, target.elsewhere].map(|setting| record.first(setting));
            let ratio = ratio(runs, target.load, target.measure, target.against)?;
            let (sign, met) = match target.measure {
                Measure::Rate => ("≥", ratio >= target.bound),
                Measure::Time => ("≤", ratio <= target.bound),
            };
            let time = match target.measure {
                Measure::Rate => "",
                Measure::Time => " (time)",
            };
            let in_clear = match target.elsewhere == target.setting {
                true => "",
                false => ", unencrypted",
            };
            Some(Verdict {
                what: format!(
                    "{} · {}{time} · against {}{in_clear}",
                    target.setting, target.load, target.against
                ),
                bound: format!("{sign} {:.2}", target.bound),
                ratio,
                met,
            })
        })
        .chain(
            record
                .settings()
                .flat_map(|setting| across_kernels(record, setting)),
        )
        .collect()
}

/// Each load that has a target on the newest kernel, against itself on the usual one.
fn across_kernels(record: &Record, setting: Setting) -> Vec<Verdict> {
    let targets = TARGETS.iter().filter(|target| target.setting == setting);
    let mut loads: Vec<&str> = targets.map(|target| target.load).collect();
    loads.dedup();
    let verdict = |load| {
        let stable = setting.on_stable()?;
        let ratio = ratio(
            [setting, stable].map(|it| record.first(it)),
            load,
            Rate,
            "ours",
        )?;
        Some(Verdict {
            what: format!("{setting} · {load} · against ours in {stable}"),
            bound: format!("≥ {KEPT:.2}"),
            ratio,
            met: ratio >= KEPT,
        })
    };
    loads.into_iter().filter_map(verdict).collect()
}

/// `runs`: ours, and that of the other.
fn ratio(
    [ours, theirs]: [Option<&Run>; 2],
    load: &str,
    measure: Measure,
    against: &str,
) -> Option<f64> {
    let of = |run: &Run, competitor: &str| {
        let summary = match measure {
            Measure::Rate => run.summary(load, competitor),
            Measure::Time => run.detail(load, competitor, "p50_us"),
        };
        summary.map(|summary| summary.median)
    };
    let (ours, theirs) = (of(ours?, "ours")?, of(theirs?, against)?);
    (theirs > 0.0).then_some(ours / theirs)
}
