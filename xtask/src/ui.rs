//! Prints xtask's progress messages and warnings. All of them go to stderr, so that the stdout of a
//! guest command can be piped.

use std::fmt::Display;
use std::io::{IsTerminal as _, Write as _};
use std::time::Instant;

/// Prints a line of results to stdout. Unlike `println!`, it does not panic on a closed pipe.
pub fn result(line: impl Display) {
    let _ignored = writeln!(std::io::stdout(), "{line}");
}

/// Announces the start of a step that may take a while.
pub fn step(message: impl Display) {
    print_line("==>", "1;34", message);
}

/// Prints an informational message, such as the result of a step.
pub fn note(message: impl Display) {
    print_line("   ", "0", message);
}

/// Prints a warning about a problem that does not stop the command.
pub fn warn(message: impl Display) {
    print_line("warning:", "1;33", message);
}

/// Announces a step, and returns a guard that reports the step's duration when dropped.
pub fn timed(message: impl Display) -> StepTimer {
    step(&message);
    StepTimer(Instant::now())
}

/// Prints the elapsed time when dropped, if it is at least two seconds. Created by [`timed`].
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
    // Ignore write errors, so that a closed stderr does not abort the command.
    let _ignored = if err.is_terminal() {
        writeln!(err, "\x1b[{color}m{prefix}\x1b[0m {message}")
    } else {
        writeln!(err, "{prefix} {message}")
    };
}
