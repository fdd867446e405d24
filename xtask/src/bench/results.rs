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
