//! The benchmark results, in the form in which they are saved as JSON.

use std::collections::BTreeMap;

use super::detail::DetailReport;
use super::machine::MachineInfo;
use super::setting::Setting;
use super::statistics::{self, SampleSummary};

/// All measurements from one invocation of `cargo xtask bench`.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct BenchResults {
    pub machine: MachineInfo,
    /// The command line that produced these results.
    pub command: String,
    pub runs: Vec<BenchRun>,
    pub reports: Vec<DetailReport>,
    /// Remarks from the benchmark, such as the alternative data paths that it skipped and the
    /// crypto driver in use.
    pub notes: Vec<String>,
    /// An error message for each measurement that did not complete.
    pub failures: Vec<String>,
}

/// The samples from one run of `overlay-bench` in one setting.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct BenchRun {
    pub setting: Setting,
    /// The kernel release, as printed by `uname -r`.
    pub kernel: String,
    /// The `overlay-bench` command line that produced the samples.
    pub command: String,
    /// The command, time, commit and machine of a run that was added to existing results.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    pub samples: Vec<Sample>,
}

/// One measurement, parsed from one output line of `overlay-bench traffic`.
#[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Sample {
    pub cipher: String,
    pub competitor: String,
    pub load: String,
    pub round: u32,
    /// The measured rate, in the load's unit. Higher is better.
    pub value: f64,
    pub details: BTreeMap<String, f64>,
}

impl BenchResults {
    pub fn new(machine: MachineInfo, command: String) -> Self {
        Self {
            machine,
            command,
            runs: Vec::new(),
            reports: Vec::new(),
            notes: Vec::new(),
            failures: Vec::new(),
        }
    }

    /// Replaces the runs and notes of the settings that `newer` measured, and keeps the others.
    pub fn updated_with(mut self, newer: Self) -> Self {
        for setting in newer.settings() {
            let prefix = format!("{setting}: ");
            self.runs.retain(|run| run.setting != setting);
            self.notes.retain(|note| !note.starts_with(&prefix));
            self.failures.retain(|line| !line.starts_with(&prefix));
            let notes = newer.notes.iter().filter(|note| note.starts_with(&prefix));
            self.notes.extend(notes.cloned());
        }
        let machine = &newer.machine;
        let origin = format!(
            "`{}` at {} UTC from commit {} ({}, load average {})",
            newer.command, machine.date, machine.commit, machine.cpu_model, machine.load_average
        );
        self.runs.extend(newer.runs.into_iter().map(|run| BenchRun {
            origin: Some(origin.clone()),
            ..run
        }));
        self
    }

    /// Returns the settings that have at least one run.
    pub fn settings(&self) -> impl Iterator<Item = Setting> {
        let has_run = |setting: &Setting| self.runs.iter().any(|run| run.setting == *setting);
        Setting::ALL.into_iter().filter(has_run)
    }

    /// Returns the run of `setting` that the reports show. A second run only checks repeatability.
    pub fn first_run(&self, setting: Setting) -> Option<&BenchRun> {
        self.runs.iter().find(|run| run.setting == setting)
    }

    /// Returns the run that repeated `setting` to check repeatability, if there was one.
    pub fn second_run(&self, setting: Setting) -> Option<&BenchRun> {
        let mut runs = self.runs.iter().filter(|run| run.setting == setting);
        runs.nth(1)
    }
}

impl BenchRun {
    /// Returns the names of the loads, in the order in which they ran.
    pub fn loads(&self) -> Vec<&str> {
        unique_in_order(self.samples.iter().map(|sample| sample.load.as_str()))
    }

    /// Returns the names of the competitors, in the order in which they ran.
    pub fn competitors(&self) -> Vec<&str> {
        unique_in_order(self.samples.iter().map(|sample| sample.competitor.as_str()))
    }

    /// Returns the median and spread of a competitor's rate under one load.
    pub fn summary(&self, load: &str, competitor: &str) -> Option<SampleSummary> {
        statistics::summarize(
            self.samples_for(load, competitor)
                .map(|sample| sample.value),
        )
    }

    /// Divides the rate of `subject` by the rate of `against` in each round. Returns the lower
    /// quartile, the median and the upper quartile of these ratios.
    pub fn round_ratios(&self, load: &str, subject: &str, against: &str) -> Option<[f64; 3]> {
        let rounds = self
            .samples_for(load, subject)
            .zip(self.samples_for(load, against));
        statistics::quartiles(rounds.map(|(ours, theirs)| ours.value / theirs.value))
    }

    /// Returns the median and spread of the secondary metric `name`, such as `p50_us`.
    pub fn detail_summary(
        &self,
        load: &str,
        competitor: &str,
        name: &str,
    ) -> Option<SampleSummary> {
        let values = self.samples_for(load, competitor);
        statistics::summarize(values.filter_map(|sample| sample.details.get(name).copied()))
    }

    fn samples_for(&self, load: &str, competitor: &str) -> impl Iterator<Item = &Sample> {
        self.samples
            .iter()
            .filter(move |sample| sample.load == load && sample.competitor == competitor)
    }
}

fn unique_in_order<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut seen = Vec::new();
    for name in names {
        if !seen.contains(&name) {
            seen.push(name);
        }
    }
    seen
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(setting: Setting, rounds: &[[f64; 2]]) -> BenchRun {
        let mut samples = Vec::new();
        for (round, values) in (0..).zip(rounds) {
            for (competitor, &value) in ["ours", "docker"].into_iter().zip(values) {
                samples.push(Sample {
                    cipher: setting.cipher().to_owned(),
                    competitor: competitor.to_owned(),
                    load: "tcp-1".to_owned(),
                    round,
                    value,
                    details: BTreeMap::new(),
                });
            }
        }
        BenchRun {
            setting,
            kernel: String::new(),
            command: String::new(),
            origin: None,
            samples,
        }
    }

    #[test]
    fn round_ratios_compare_samples_of_the_same_round() {
        let rounds = [
            [2.0, 1.0],
            [30.0, 10.0],
            [4.0, 4.0],
            [8.0, 2.0],
            [15.0, 3.0],
        ];
        let run = run(Setting::AesGcmNative, &rounds);
        assert_eq!(
            run.round_ratios("tcp-1", "ours", "docker"),
            Some([2.0, 3.0, 4.0])
        );
        assert_eq!(run.round_ratios("tcp-1", "ours", "kernel"), None);
    }

    #[test]
    fn update_replaces_only_the_measured_settings() {
        let results = |label: &str, settings: &[Setting]| {
            let mut results = BenchResults::new(MachineInfo::default(), label.to_owned());
            for &setting in settings {
                results.runs.push(run(setting, &[]));
                results.notes.push(format!("{setting}: {label}"));
            }
            results
        };
        let updated = results("old", &[Setting::AesGcmNative, Setting::PlainHere])
            .updated_with(results("new", &[Setting::AesGcmNative]));
        let runs: Vec<_> = updated
            .runs
            .iter()
            .map(|run| (run.setting, run.origin.is_some()))
            .collect();
        assert_eq!(
            runs,
            [(Setting::PlainHere, false), (Setting::AesGcmNative, true)]
        );
        assert_eq!(updated.notes, ["plain-here: old", "aes-gcm-native: new"]);
    }
}
