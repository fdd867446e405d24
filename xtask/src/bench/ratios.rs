//! Computes the "Selected ratios" table of the benchmark report, which compares this project's
//! medians with those of its competitors.

use super::results::{BenchResults, BenchRun};
use super::setting::Setting;

/// The quantity that a comparison uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Metric {
    /// Throughput in the load's unit. Higher is better.
    Rate,
    /// Median round-trip time. Lower is better.
    Time,
}

/// Specifies one ratio between this project's result and a competitor's result.
#[derive(Debug)]
struct Comparison {
    setting: Setting,
    load: &'static str,
    metric: Metric,
    /// The setup of this project whose result is compared.
    subject: &'static str,
    against: &'static str,
    /// The setting from which the competitor's result is taken.
    against_setting: Setting,
}

/// The name of this project's default setup.
pub const OURS: &str = "ours";

impl Comparison {
    /// Changes the comparison to use this project's result with ESP in UDP.
    const fn in_udp(self) -> Self {
        Self {
            subject: "ours-udp",
            ..self
        }
    }

    /// Changes the comparison to use this project's result over an IPv6 underlay.
    const fn over_ipv6(self) -> Self {
        Self {
            subject: "ours-ipv6",
            ..self
        }
    }

    /// Changes the comparison to use the competitor's result on an unencrypted network.
    const fn against_cleartext(self) -> Self {
        Self {
            against_setting: PlainNewest,
            ..self
        }
    }
}

/// One row of the "Selected ratios" table.
#[derive(Debug, PartialEq)]
pub struct LabelledRatio {
    pub label: String,
    /// This project's median divided by the median that it is compared with.
    pub ratio: f64,
}

const fn comparison(
    setting: Setting,
    load: &'static str,
    metric: Metric,
    against: &'static str,
) -> Comparison {
    Comparison {
        setting,
        load,
        metric,
        subject: OURS,
        against,
        against_setting: setting,
    }
}

use Metric::{Rate, Time};
use Setting::{AesGcmNative, AesGcmNewest, BridgeNewest, NullNewest, PlainNewest};

const COMPARISONS: &[Comparison] = &[
    comparison(AesGcmNative, "udp-64", Rate, "docker"),
    comparison(AesGcmNative, "udp-64", Rate, "kernel-plain"),
    comparison(AesGcmNative, "tcp-1", Rate, "docker"),
    comparison(AesGcmNative, "tcp-1", Rate, "wireguard-routed"),
    comparison(AesGcmNative, "udp-gso", Rate, "docker"),
    comparison(AesGcmNative, "udp-64", Rate, OURS).in_udp(),
    comparison(AesGcmNative, "tcp-1", Rate, OURS).in_udp(),
    comparison(AesGcmNative, "tcp-1", Rate, OURS).over_ipv6(),
    comparison(AesGcmNewest, "udp-64", Rate, "docker"),
    comparison(AesGcmNewest, "udp-64", Rate, "kernel"),
    comparison(AesGcmNewest, "tcp-1", Rate, "docker"),
    comparison(AesGcmNewest, "tcp-1", Rate, "kernel"),
    comparison(AesGcmNewest, "connections", Rate, "docker"),
    comparison(AesGcmNewest, "connections", Rate, "kernel"),
    comparison(AesGcmNewest, "udp-64", Rate, "wireguard-routed").in_udp(),
    comparison(AesGcmNewest, "tcp-1", Rate, "wireguard-routed").in_udp(),
    comparison(NullNewest, "udp-64", Rate, "docker"),
    comparison(NullNewest, "udp-64", Rate, "kernel"),
    comparison(NullNewest, "udp-64", Rate, "docker").against_cleartext(),
    comparison(NullNewest, "udp-round-trip", Time, "docker"),
    comparison(NullNewest, "udp-round-trip", Time, "kernel"),
    comparison(NullNewest, "tcp-1", Rate, "docker"),
    comparison(NullNewest, "tcp-1", Rate, "kernel"),
    comparison(NullNewest, "connections", Rate, "docker"),
    comparison(NullNewest, "connections", Rate, "kernel"),
    comparison(PlainNewest, "udp-64", Rate, "docker"),
    comparison(PlainNewest, "udp-64", Rate, "kernel"),
    comparison(PlainNewest, "udp-round-trip", Time, "docker"),
    comparison(PlainNewest, "udp-round-trip", Time, "kernel"),
    comparison(BridgeNewest, "same-host/udp-64", Rate, "docker"),
    comparison(BridgeNewest, "same-host/connections", Rate, "docker"),
    comparison(BridgeNewest, "egress/udp-64", Rate, "docker"),
    comparison(BridgeNewest, "egress/connections", Rate, "docker"),
    comparison(BridgeNewest, "published/udp-64", Rate, "docker"),
    comparison(BridgeNewest, "published/connections", Rate, "docker"),
];

/// Computes every selected ratio for which `results` contains both measurements.
pub fn compute(results: &BenchResults) -> Vec<LabelledRatio> {
    COMPARISONS
        .iter()
        .filter_map(|comparison| {
            let runs = [comparison.setting, comparison.against_setting]
                .map(|setting| results.first_run(setting));
            let competitors = [comparison.subject, comparison.against];
            let ratio = if comparison.setting.is_batched() {
                let [_, median, _] = runs[0]?.round_ratios(
                    comparison.load,
                    comparison.subject,
                    comparison.against,
                )?;
                median
            } else {
                ratio(runs, comparison.load, comparison.metric, competitors)?
            };
            let subject = match comparison.subject {
                OURS => String::new(),
                other => format!("{other} "),
            };
            let time = match comparison.metric {
                Metric::Rate => "",
                Metric::Time => " (time)",
            };
            let suffix = match comparison.against_setting == comparison.setting {
                true => "",
                false => ", unencrypted",
            };
            Some(LabelledRatio {
                label: format!(
                    "{} · {}{time} · {subject}against {}{suffix}",
                    comparison.setting, comparison.load, comparison.against
                ),
                ratio,
            })
        })
        .chain(
            results
                .settings()
                .flat_map(|setting| compare_with_stable_kernel(results, setting)),
        )
        .collect()
}

/// Compares this project's rate on the newest kernel with its rate on the stable kernel, for each
/// load that [`COMPARISONS`] lists for `setting`.
fn compare_with_stable_kernel(results: &BenchResults, setting: Setting) -> Vec<LabelledRatio> {
    let comparisons = COMPARISONS
        .iter()
        .filter(|comparison| comparison.setting == setting && comparison.subject == OURS);
    let mut loads: Vec<&str> = comparisons.map(|comparison| comparison.load).collect();
    loads.dedup();
    let ratio_for = |load| {
        let stable = setting.stable_counterpart()?;
        let ratio = ratio(
            [setting, stable].map(|it| results.first_run(it)),
            load,
            Rate,
            [OURS; 2],
        )?;
        Some(LabelledRatio {
            label: format!("{setting} · {load} · against ours in {stable}"),
            ratio,
        })
    };
    loads.into_iter().filter_map(ratio_for).collect()
}

/// Divides the median of `subject` in the run `ours` by the median of the competitor `against` in
/// the run `theirs`.
fn ratio(
    [ours, theirs]: [Option<&BenchRun>; 2],
    load: &str,
    metric: Metric,
    [subject, against]: [&str; 2],
) -> Option<f64> {
    let median = |run: &BenchRun, competitor: &str| {
        let summary = match metric {
            Metric::Rate => run.summary(load, competitor),
            Metric::Time => run.detail_summary(load, competitor, "p50_us"),
        };
        summary.map(|summary| summary.median)
    };
    let (ours, theirs) = (median(ours?, subject)?, median(theirs?, against)?);
    (theirs > 0.0).then_some(ours / theirs)
}
