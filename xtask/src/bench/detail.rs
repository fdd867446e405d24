//! The benchmarks whose results are tables instead of rates.

use std::collections::BTreeMap;

/// A subcommand of `overlay-bench` other than `traffic`.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Detail {
    /// The cost of each BPF program for one packet
    Programs,
    /// The cost per packet as the BPF maps grow
    Growth,
    /// The agent's memory use, and its time to attach endpoints, program the kernel, take over
    /// existing state and rotate SAs
    Control,
    /// The delay of light flows on a full link, compared with Docker and WireGuard
    FullLink,
    /// The cost of the flowtable on lo for the host's own loopback traffic
    Loopback,
}

impl Detail {
    pub const ALL: [Self; 5] = [
        Self::Programs,
        Self::Growth,
        Self::Control,
        Self::FullLink,
        Self::Loopback,
    ];

    /// Returns the name of the `overlay-bench` subcommand.
    pub fn name(self) -> &'static str {
        match self {
            Self::Programs => "programs",
            Self::Growth => "growth",
            Self::Control => "control",
            Self::FullLink => "full-link",
            Self::Loopback => "loopback",
        }
    }

    /// Returns the section heading for the report.
    pub fn title(self) -> &'static str {
        match self {
            Self::Programs => "Individual BPF programs",
            Self::Growth => "Scaling with map size",
            Self::Control => "Control plane",
            Self::FullLink => "Light flows on a full link",
            Self::Loopback => "The host's own loopback traffic",
        }
    }

    /// Returns the `overlay-bench` arguments for a VM that counts instructions, or `None` if an
    /// instruction count is meaningless for this benchmark.
    ///
    /// Few repetitions suffice, because instruction counts barely vary and do not depend on CPU
    /// caches.
    pub fn counted_arguments(self) -> Option<&'static [&'static str]> {
        match self {
            Self::Programs => Some(&["programs", "--runs=51"]),
            Self::Growth => Some(&["growth", "--runs=256"]),
            Self::FullLink => None,
            Self::Loopback => Some(&["loopback"]),
            // Only the SA measurements run in the VM. They need ESP, which the host kernel may
            // lack.
            Self::Control => Some(&[
                "control",
                "--starts=0",
                "--endpoints=1000",
                "--peers=100,1000",
                "--rotate=10,100,1000",
                "--rounds=3",
                "--local",
                "--remote",
                "--members",
            ]),
        }
    }
}

/// One JSON line of benchmark output, as a map from column name to value.
pub type Row = BTreeMap<String, serde_json::Value>;

/// The output of one [`Detail`] benchmark on one kernel.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub struct DetailReport {
    pub detail: Detail,
    /// Whether the time columns hold instruction counts instead of nanoseconds.
    pub counted: bool,
    /// The kernel release, as printed by `uname -r`.
    pub kernel: String,
    pub command: String,
    pub rows: Vec<Row>,
}

impl DetailReport {
    /// Groups the rows into one table per distinct set of columns, in order of first appearance.
    /// Each table starts with a header row.
    pub fn tables(&self) -> Vec<Vec<Vec<String>>> {
        let mut tables: Vec<(Vec<&str>, Vec<Vec<String>>)> = Vec::new();
        for row in &self.rows {
            let mut columns: Vec<&str> = row.keys().map(String::as_str).collect();
            columns.sort_by_key(|column| (row[*column].is_number(), *column == "ns"));
            let cells = columns
                .iter()
                .map(|column| format_cell(&row[*column]))
                .collect();
            match tables.iter_mut().find(|(known, _)| *known == columns) {
                Some((_, rows)) => rows.push(cells),
                None => {
                    let header = columns.iter().map(|name| self.column_title(name)).collect();
                    tables.push((columns, vec![header, cells]));
                }
            }
        }
        tables.into_iter().map(|(_, rows)| rows).collect()
    }

    fn column_title(&self, column: &str) -> String {
        match column {
            "ns" if self.counted => "instructions".to_owned(),
            "p99_ns" if self.counted => "p99 instructions".to_owned(),
            other => other.to_owned(),
        }
    }
}

fn format_cell(value: &serde_json::Value) -> String {
    match (value.as_str(), value.as_u64(), value.as_f64()) {
        (Some(text), ..) => text.to_owned(),
        (_, Some(number), _) => number.to_string(),
        (_, _, Some(number)) => format!("{number:.0}"),
        _ => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn benchmark_rows_form_one_table_per_column_set_with_text_columns_first() {
        let row = |text: &str| serde_json::from_str(text).unwrap();
        let report = DetailReport {
            detail: Detail::Programs,
            counted: true,
            kernel: "6.12".to_owned(),
            command: String::new(),
            rows: vec![
                row(r#"{"ns": 7, "path": "a"}"#),
                row(r#"{"other": 1.5}"#),
                row(r#"{"ns": 8, "path": "b"}"#),
            ],
        };
        assert_eq!(
            report.tables(),
            [
                vec![vec!["path", "instructions"], vec!["a", "7"], vec!["b", "8"]],
                vec![vec!["other"], vec!["2"]],
            ]
        );
    }
}
