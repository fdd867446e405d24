//! What a test run said.

use std::ops::AddAssign;
use std::time::Duration;

use anyhow::Result;

/// Sums of libtest's closing lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub passed: u64,
    pub failed: u64,
    pub ignored: u64,
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.ignored += other.ignored;
    }
}

impl Counts {
    /// Reads `test result: ok. 3 passed; 0 failed; 1 ignored; …`.
    fn parse(line: &str) -> Option<Self> {
        let (_verdict, rest) = line.strip_prefix("test result: ")?.split_once(". ")?;
        let number = |what: &str| {
            rest.split("; ")
                .find_map(|part| part.strip_suffix(what)?.trim().parse().ok())
        };
        Some(Self {
            passed: number("passed")?,
            failed: number("failed")?,
            ignored: number("ignored")?,
        })
    }
}

/// What libtest wrote, to its end or so far. With `--test-threads=1` it names a test before it runs
/// it: `test NAME ... `, and then the verdict.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Log {
    pub counts: Counts,
    /// Names of failed tests.
    pub failed: Vec<String>,
    /// The test that has no verdict yet.
    pub running: Option<String>,
    /// Tests of the binary that runs, and how many of them have a verdict.
    announced: u64,
    done: u64,
}

impl Log {
    pub fn parse(output: &str) -> Self {
        let mut log = Self::default();
        // What single lines say, until a closing line says it.
        let mut open = Counts::default();
        for line in output.lines() {
            if let Some(closed) = Counts::parse(line) {
                log.counts += closed;
                open = Counts::default();
                log.running = None;
            } else if let Some(announced) = announced(line) {
                log.announced = announced;
                log.done = 0;
            } else if let Some((name, verdict)) = line
                .strip_prefix("test ")
                .and_then(|rest| rest.split_once(" ... "))
            {
                log.running = Some(name.to_owned());
                log.judge(verdict, &mut open);
            } else {
                // What the test's children wrote may stand between.
                log.judge(line, &mut open);
            }
        }
        log.counts += open;
        log
    }

    /// Takes the running test's verdict, if it is one.
    fn judge(&mut self, verdict: &str, counts: &mut Counts) {
        let word = verdict.split(',').next().unwrap_or_default();
        let count = match word {
            "ok" => &mut counts.passed,
            "FAILED" => &mut counts.failed,
            "ignored" => &mut counts.ignored,
            _ => return,
        };
        let Some(name) = self.running.take() else {
            return;
        };
        *count += 1;
        self.done += 1;
        if word == "FAILED" {
            self.failed.push(name);
        }
    }

    /// Where it is, for somebody who waits.
    pub fn progress(&self) -> String {
        let Self {
            announced, done, ..
        } = self;
        match &self.running {
            Some(test) => format!("running {test}, {done} of {announced} tests done"),
            None if *announced == 0 => "starting".to_owned(),
            None => format!("{done} of {announced} tests done"),
        }
    }
}

/// Reads `running 3 tests`.
fn announced(line: &str) -> Option<u64> {
    let (count, noun) = line.strip_prefix("running ")?.split_once(' ')?;
    noun.starts_with("test").then(|| count.parse().ok())?
}

/// A failed test, or a run that failed by itself, and what it said.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Empty where no test is to blame.
    pub test: String,
    /// Without the functions that it came through.
    pub words: String,
}

/// How a task ended.
#[derive(Debug, Clone)]
pub struct Outcome {
    pub counts: Counts,
    pub failures: Vec<Failure>,
    /// Whether every test has a verdict.
    pub is_complete: bool,
    /// Whether the run ended with success.
    succeeded: bool,
    pub took: Duration,
}

impl Outcome {
    /// Judges by libtest's lines and by the exit status: each alone can lie.
    pub fn of(output: &str, status: Result<i32>, took: Duration) -> Self {
        let Log {
            mut counts,
            failed,
            running,
            announced,
            done,
        } = Log::parse(output);
        let mut failures: Vec<Failure> = failed
            .into_iter()
            .map(|test| Failure {
                words: own_words(output, &test),
                test,
            })
            .collect();
        let succeeded = matches!(status, Ok(0));
        let reason = match status {
            Err(error) => Some(format!("{error:#}")),
            Ok(status) if status != 0 && (failures.is_empty() || running.is_some()) => {
                Some(format!("exited with status {status}"))
            }
            Ok(_) => None,
        };
        let is_complete = reason.is_none();
        if let Some(reason) = reason {
            let last = last_lines(output, 10);
            let words = match &running {
                Some(_) => {
                    counts.failed += 1;
                    let after = announced.saturating_sub(done + 1);
                    format!(
                        "the run stopped during this test, with {after} more not yet started: \
                         {reason}\n{last}"
                    )
                }
                None => format!("{reason}\n{last}"),
            };
            let test = running.unwrap_or_default();
            failures.push(Failure { test, words });
        }
        Self {
            counts,
            failures,
            is_complete,
            succeeded,
            took,
        }
    }

    pub const fn is_good(&self) -> bool {
        self.succeeded && self.counts.failed == 0
    }
}

/// What libtest has kept of a failed test's output, without backtraces.
fn own_words(output: &str, test: &str) -> String {
    let head = format!("---- {test} stdout ----");
    let kept = output
        .lines()
        .skip_while(|line| *line != head)
        .skip(1)
        .take_while(|line| *line != "failures:" && !is_head(line));
    let mut words: Vec<&str> = Vec::new();
    let mut backtrace = false;
    for line in kept {
        if line.eq_ignore_ascii_case("stack backtrace:") {
            backtrace = true;
        }
        // Frames are `  12: function` and `      at file`.
        backtrace &= line.starts_with(' ') || line.eq_ignore_ascii_case("stack backtrace:");
        if !backtrace && !line.trim().is_empty() && !line.starts_with("note: ") {
            words.push(line);
        }
    }
    words.join("\n")
}

fn is_head(line: &str) -> bool {
    line.starts_with("---- ") && line.ends_with(" stdout ----")
}

fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text
        .lines()
        .filter(|line| !line.trim().is_empty())
        .collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "\
running 3 tests
test arp::answers ... ok
test arp::probe ... FAILED
test slow ... ignored

failures:

---- arp::probe stdout ----
asking

thread 'arp::probe' (12) panicked at tests/arp.rs:7:5:
no answer
stack backtrace:
   0: __rustc::rust_begin_unwind
             at /rustc/library/std/src/panicking.rs:689:5
   1: overlay_tests::arp::probe
note: Some details are omitted, run with `RUST_BACKTRACE=full` for a verbose backtrace.


failures:
    arp::probe

test result: FAILED. 1 passed; 1 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.10s
";

    fn outcome(output: &str, status: Result<i32>) -> Outcome {
        Outcome::of(output, status, Duration::ZERO)
    }

    #[test]
    fn closing_lines_are_summed_and_failures_named_with_their_words() {
        let outcome = outcome(OUTPUT, Ok(101));
        let counts = Counts {
            passed: 1,
            failed: 1,
            ignored: 1,
        };
        assert_eq!(outcome.counts, counts);
        let words = "asking\nthread 'arp::probe' (12) panicked at tests/arp.rs:7:5:\nno answer";
        assert_eq!(
            outcome.failures,
            [Failure {
                test: "arp::probe".to_owned(),
                words: words.to_owned()
            }]
        );
        assert!(!outcome.is_good());
    }

    #[test]
    fn a_crash_after_good_tests_is_a_failure() {
        let good = "test result: ok. 5 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out";
        assert!(outcome(good, Ok(0)).is_good());
        let crashed = outcome(good, Ok(139));
        assert!(!crashed.is_good());
        let words = &crashed.failures[0].words;
        assert!(words.starts_with("exited with status 139"), "{words}");
    }

    #[test]
    fn what_runs_and_what_is_done_is_known_at_any_time() {
        let log = Log::parse("running 3 tests\ntest a ... ok\ntest slow ... said by a child\n");
        assert_eq!(log.running.as_deref(), Some("slow"));
        assert_eq!(log.counts.passed, 1);
        assert_eq!(log.progress(), "running slow, 1 of 3 tests done");
        assert_eq!(Log::parse("").progress(), "starting");
        let log =
            Log::parse("running 2 tests\ntest slow ... said\nFAILED\ntest b ... ignored, x\n");
        assert_eq!(
            (log.running, &*log.failed),
            (None, &["slow".to_owned()][..])
        );
        assert_eq!((log.counts.failed, log.counts.ignored), (1, 1));
    }

    #[test]
    fn a_killed_test_is_named_and_those_before_it_count() {
        let output = "running 4 tests\ntest a ... ok\ntest b ... FAILED\ntest hangs ... ";
        for status in [Ok(124), Err(anyhow::anyhow!("not done after 1200 s"))] {
            let killed = outcome(output, status);
            assert_eq!((killed.counts.passed, killed.counts.failed), (1, 2));
            let names = killed.failures.iter().map(|failure| failure.test.as_str());
            assert_eq!(Vec::from_iter(names), ["b", "hangs"]);
            let words = &killed.failures[1].words;
            assert!(
                words
                    .starts_with("the run stopped during this test, with 1 more not yet started: "),
                "{words}"
            );
        }
    }
}
