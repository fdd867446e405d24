//! A command's standard streams: escaped output, confirmation prompts and secret input.

use std::{
    fmt,
    io::{self, BufRead, IsTerminal as _, Write},
};

use anyhow::{Context as _, anyhow};
use overlay_api::status::Problem;
use overlay_environment::{output, text_file};
use overlay_primitives::text::visible::escape_line;
use zeroize::Zeroizing;

use super::failure::CliError;

/// Maximum length of a secret on standard input. It is well above the length of the longest secret,
/// a backup key.
const MAX_SECRET_BYTES: u64 = 4096;

/// The standard output, error and input streams of a command, which tests can replace.
pub struct Terminal {
    pub out: Box<dyn Write>,
    pub err: Box<dyn Write>,
    pub input: Box<dyn BufRead>,
    /// Whether stdin and stderr are terminals, so that the user can be prompted.
    interactive: bool,
}

impl Terminal {
    /// Uses the standard streams of this process.
    pub fn from_stdio() -> Self {
        Self {
            out: Box::new(io::stdout()),
            err: Box::new(io::stderr()),
            input: Box::new(io::BufReader::new(io::stdin())),
            interactive: io::stdin().is_terminal() && io::stderr().is_terminal(),
        }
    }

    /// Creates a terminal for tests that reads `input` as its standard input.
    #[cfg(test)]
    pub fn scripted(
        out: impl Write + 'static,
        err: impl Write + 'static,
        input: &'static str,
        interactive: bool,
    ) -> Self {
        Self {
            out: Box::new(out),
            err: Box::new(err),
            input: Box::new(input.as_bytes()),
            interactive,
        }
    }

    /// Writes to standard output, escaping control characters.
    pub fn print(&mut self, text: impl fmt::Display) -> io::Result<()> {
        output::write_escaped(&mut self.out, text)
    }

    /// Writes a line to standard output, escaping control characters.
    pub fn print_line(&mut self, text: impl fmt::Display) -> io::Result<()> {
        output::write_escaped(&mut self.out, format_args!("{text}\n"))
    }

    /// Writes a line to standard error, escaping control characters.
    pub fn eprint_line(&mut self, text: impl fmt::Display) -> io::Result<()> {
        output::write_escaped(&mut self.err, format_args!("{text}\n"))
    }

    /// Prompts for confirmation of an irreversible action, unless `yes` is set. Fails if the user
    /// declines, or if there is no terminal to prompt on.
    pub(crate) fn confirm(&mut self, yes: bool, warning: &str) -> Result<(), CliError> {
        if yes {
            return Ok(());
        }
        if !self.interactive {
            return Err(CliError::Input(anyhow!(
                "confirmation required: {warning} Pass --yes to confirm"
            )));
        }
        output::write_escaped(
            &mut self.err,
            format_args!("WARNING! {warning}\nAre you sure you want to continue? [y/N] "),
        )?;
        let mut answer = String::new();
        self.input.read_line(&mut answer)?;
        if matches!(answer.trim(), "y" | "Y" | "yes") {
            Ok(())
        } else {
            Err(CliError::Runtime(anyhow!("cancelled; nothing was changed")))
        }
    }

    /// Reads a one-line secret from standard input. On a terminal, the input is not echoed.
    pub(crate) fn read_secret(&mut self, prompt: &str) -> Result<Zeroizing<String>, CliError> {
        let mut text = if self.interactive && io::stdin().is_terminal() {
            Zeroizing::new(rpassword::prompt_password(format!("{prompt}: "))?)
        } else {
            text_file::read_first_line(&mut *self.input, MAX_SECRET_BYTES)
                .context("cannot read standard input")
                .map_err(CliError::Input)?
        };
        let end = text.trim_end().len();
        text.truncate(end);
        if text.is_empty() {
            return Err(CliError::Input(anyhow!(
                "standard input is empty: pipe the secret to this command, or specify a file"
            )));
        }
        Ok(text)
    }

    /// Prints a problem and its remedy on standard error.
    pub fn print_problem(&mut self, problem: &Problem) -> io::Result<()> {
        let remedy = if problem.remedy.is_empty() { "" } else { ": " };
        let message = format!("overlay: {}{remedy}{}", problem.message, problem.remedy);
        self.eprint_line(escape_line(&message))
    }
}
