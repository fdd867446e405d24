//! The output format of the traffic benchmark: one JSON line per measurement.

use std::collections::BTreeMap;

use serde_json::json;

/// The result of running one traffic load once over one of the compared network setups.
#[derive(Debug, Clone)]
pub struct Sample<'a> {
    pub cipher: &'static str,
    pub competitor: &'static str,
    pub load: &'a str,
    pub round: u32,
    /// The main result, which is compared between competitors.
    pub value: f64,
    /// Secondary results, keyed by a name that includes the unit.
    pub details: BTreeMap<&'static str, f64>,
}

impl Sample<'_> {
    /// Prints the sample as one JSON line, so that a reader of the pipe receives it immediately. A
    /// progress line goes to standard error.
    pub fn print(&self) {
        eprintln!(
            "{} {} {} {}: {:.0}",
            self.cipher, self.load, self.competitor, self.round, self.value
        );
        self.print_without_progress();
    }

    /// Prints only the JSON line.
    pub fn print_without_progress(&self) {
        let line = json!({
            "cipher": self.cipher,
            "competitor": self.competitor,
            "load": self.load,
            "round": self.round,
            "value": self.value,
            "details": self.details,
        });
        println!("{line}");
    }
}
