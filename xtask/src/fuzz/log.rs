//! Parses libFuzzer's output.

/// The statistics and the outcome of a run.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub executions: u64,
    /// The number of coverage points that the run reached and the initial corpus did not.
    pub new_coverage: u64,
    /// The panic or libFuzzer error that stopped the run.
    pub failure: Option<String>,
}

impl Report {
    pub fn parse(log: &str) -> Self {
        let mut report = Self::default();
        let (mut first, mut last) = (None, 0);
        for line in log.lines() {
            if let Some(executed) = line.strip_prefix("stat::number_of_executed_units:") {
                report.executions = executed.trim().parse().unwrap_or(0);
            }
            if let Some(coverage) = line.strip_prefix('#').and_then(parse_coverage) {
                if line.contains("\tINITED") {
                    first = Some(coverage);
                }
                last = coverage;
            }
            if report.failure.is_none() {
                report.failure = parse_failure(line);
            }
        }
        // A panic prints its location on one line and its message on the next.
        if let Some(location) = &mut report.failure
            && location.ends_with(':')
        {
            let mut after = log
                .lines()
                .skip_while(|line| !line.ends_with(location.as_str()));
            let reason = after.nth(1).unwrap_or("?").to_owned();
            *location += " ";
            *location += &reason;
        }
        report.new_coverage = last.saturating_sub(first.unwrap_or(last));
        report
    }
}

/// Extracts the number after `cov:` from a progress line.
fn parse_coverage(line: &str) -> Option<u64> {
    let (_, rest) = line.split_once(" cov: ")?;
    rest.split(' ').next()?.parse().ok()
}

fn parse_failure(line: &str) -> Option<String> {
    if let Some((_, location)) = line.split_once(" panicked at ") {
        return Some(format!("panicked at {location}"));
    }
    let (_, error) = line.split_once("ERROR: libFuzzer: ")?;
    Some(error.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: &str = "INFO: Running with entropic power schedule (0xFF, 100).
#1\tpulse  exec/s: 0 rss: 36Mb
#15\tINITED cov: 210 ft: 215 corp: 3/180b exec/s: 0 rss: 37Mb
#16\tNEW    cov: 214 ft: 219 corp: 4/190b lim: 4 exec/s: 0 rss: 37Mb L: 5/90 MS: 1 InsertByte-
";

    #[test]
    fn completed_fuzz_run_has_statistics_and_no_failure() {
        let log = format!(
            "{START}#90210\tDONE   cov: 260 ft: 300 corp: 9/400b lim: 90 exec/s: 3007 rss: 60Mb
Done 90210 runs in 30 second(s)
stat::number_of_executed_units: 90210
stat::average_exec_per_sec:     3007
"
        );
        let expected = Report {
            executions: 90_210,
            new_coverage: 50,
            failure: None,
        };
        assert_eq!(Report::parse(&log), expected);
    }

    #[test]
    fn panic_is_reported_with_location_and_message_instead_of_its_signal() {
        let log = format!(
            "{START}
thread '<unnamed>' (7) panicked at src/a.rs:7:5:
it broke
note: run with `RUST_BACKTRACE=1`
==7== ERROR: libFuzzer: deadly signal
stat::number_of_executed_units: 17
"
        );
        let report = Report::parse(&log);
        assert_eq!((report.executions, report.new_coverage), (17, 4));
        let failure = report.failure.expect("the run failed");
        assert_eq!(failure, "panicked at src/a.rs:7:5: it broke");
    }

    #[test]
    fn exceeded_fuzzing_limit_is_reported_with_the_libfuzzer_message() {
        let log = format!("{START}==7== ERROR: libFuzzer: timeout after 10 seconds\n");
        let failure = Report::parse(&log).failure;
        assert_eq!(failure.as_deref(), Some("timeout after 10 seconds"));
        assert_eq!(Report::parse(""), Report::default());
    }
}
