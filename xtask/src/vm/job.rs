//! Describes a command to run in a guest, and encodes it as one line of bash.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::command::quote;

/// A command to run in a guest, with its environment, working directory and timeouts.
#[derive(Debug, Clone)]
pub struct Job {
    /// The shell-quoted command line.
    pub(super) line: String,
    environment: Vec<(String, String)>,
    directory: Option<PathBuf>,
    pub(super) timeout: Option<Duration>,
    pub(super) idle_timeout: Option<Duration>,
}

impl Job {
    /// Creates a job from a program name and its arguments.
    pub fn new<W: AsRef<str>>(argv: impl IntoIterator<Item = W>) -> Self {
        let argv: Vec<String> = argv.into_iter().map(|w| quote(w.as_ref())).collect();
        Self::from_shell_line(argv.join(" "))
    }

    /// Creates a job that runs `text` with `bash -c`.
    pub fn script(text: &str) -> Self {
        Self::new(["bash", "-c", text])
    }

    /// Creates a job from a line that the guest's command loop evaluates as it is, without quoting.
    pub(super) fn from_shell_line(line: String) -> Self {
        Self {
            line,
            environment: Vec::new(),
            directory: None,
            timeout: None,
            idle_timeout: None,
        }
    }

    /// Sets an environment variable for the command.
    pub fn env(mut self, name: &str, value: impl AsRef<Path>) -> Self {
        let value = value.as_ref().to_string_lossy().into_owned();
        self.environment.push((name.to_owned(), value));
        self
    }

    /// Sets the working directory. The default is the workspace root.
    pub fn directory(mut self, directory: impl Into<PathBuf>) -> Self {
        self.directory = Some(directory.into());
        self
    }

    /// Overrides the timeout from [`super::Options`] for this job.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Sets the maximum time that the command may run without output. This detects a hung guest
    /// sooner than the overall timeout.
    pub fn idle_timeout(mut self, idle_timeout: Duration) -> Self {
        self.idle_timeout = Some(idle_timeout);
        self
    }

    /// Encodes the job as one line of bash. `directory` is the default working directory.
    pub(super) fn to_shell_line(&self, directory: &Path) -> String {
        let directory = self.directory.as_deref().unwrap_or(directory);
        let mut line = format!("cd {} &&", quote(&directory.to_string_lossy()));
        for (name, value) in &self.environment {
            line.extend([" ", name, "=", &quote(value)]);
        }
        line.extend([" ", &self.line]);
        line
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vm_job_is_quoted_into_one_shell_line() {
        let line = Job::new(["printf", "a b\n"])
            .env("OVERLAY_BIN", "/t arget/overlay")
            .to_shell_line(Path::new("/work"));
        assert_eq!(
            line,
            r"cd /work && OVERLAY_BIN='/t arget/overlay' printf $'a b\012'"
        );
    }
}
