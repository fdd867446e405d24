//! The ratios of medians that the report lists.

use super::record::{Record, Run};
use super::setting::Setting;

/// What is compared of a load.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Measure {
    /// The rate.
    Rate,
    /// The median time of a round trip.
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
    /// Ours divided by the other.
    pub ratio: f64,
}

const fn target(
    setting: Setting,
    load: &'static str,
    measure: Measure,
    against: &'static str,
) -> Target {
    Target {
        setting,
        load,
        measure,
        against,
        elsewhere: setting,
    }
}

use Measure::{Rate, Time};
use Setting::{NullNewest, PlainNewest};

const TARGETS: &[Target] = &[
    target(NullNewest, "udp-64", Rate, "docker"),
    target(NullNewest, "udp-64", Rate, "kernel"),
    target(NullNewest, "udp-64", Rate, "docker").in_clear(),
    target(NullNewest, "udp-round-trip", Time, "docker"),
    target(NullNewest, "udp-round-trip", Time, "kernel"),
    target(NullNewest, "tcp-1", Rate, "docker"),
    target(NullNewest, "tcp-1", Rate, "kernel"),
    target(NullNewest, "connections", Rate, "docker"),
    target(NullNewest, "connections", Rate, "kernel"),
    target(PlainNewest, "udp-64", Rate, "docker"),
    target(PlainNewest, "udp-64", Rate, "kernel"),
    target(PlainNewest, "udp-round-trip", Time, "docker"),
    target(PlainNewest, "udp-round-trip", Time, "kernel"),
];

/// The targets of which the record has both sides.
pub fn verdicts(record: &Record) -> Vec<Verdict> {
    TARGETS
        .iter()
        .filter_map(|target| {
            let runs = [target.setting, target.elsewhere].map(|setting| record.first(setting));
            let ratio = ratio(runs, target.load, target.measure, target.against)?;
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
                ratio,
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
            ratio,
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
