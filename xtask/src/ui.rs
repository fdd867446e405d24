//! What xtask tells its user. Everything goes to standard error, so that the
//! standard output of a guest's command can be piped.

use std::fmt::Display;
use std::io::{IsTerminal as _, Write as _};
use std::time::Instant;

/// A step that may take a while, announced before it starts.
pub fn step(message: impl Display) {
    print_line("==>", "1;34", message);
}

/// What came out of a step, or a fact the user should know.
pub fn note(message: impl Display) {
    print_line("   ", "0", message);
}

/// Something left out or degraded; the work goes on.
pub fn warn(message: impl Display) {
    print_line("warning:", "1;33", message);
}

/// Announces a step and, when dropped, how long it took.
pub fn timed(message: impl Display) -> StepTimer {
    step(&message);
    StepTimer(Instant::now())
}

/// See [`timed`].
pub struct StepTimer(Instant);

impl Drop for StepTimer {
    fn drop(&mut self) {
        let seconds = self.0.elapsed().as_secs_f32();
        if seconds >= 2.0 {
            note(format_args!("took {seconds:.0} s"));
        }
    }
}

fn print_line(prefix: &str, color: &str, message: impl Display) {
    let mut err = std::io::stderr().lock();
    // A closed standard error is no reason to stop the work.
    let _ignored = if err.is_terminal() {
        writeln!(err, "\x1b[{color}m{prefix}\x1b[0m {message}")
    } else {
        writeln!(err, "{prefix} {message}")
    };
}
