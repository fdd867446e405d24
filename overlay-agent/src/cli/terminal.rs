//! Where a command writes and what it may ask.

use std::{
    fmt,
    io::{self, BufRead, IsTerminal as _, Write},
};

use anyhow::{Context as _, anyhow};
use zeroize::Zeroizing;

use super::failure::CliError;
use crate::{output, text_file};

/// Longest secret that is read: of a backup key, with room to spare.
const MAX_SECRET_BYTES: u64 = 4096;

/// Standard output, error and input of a command.
pub struct Terminal {
    pub out: Box<dyn Write>,
    pub err: Box<dyn Write>,
    input: Box<dyn BufRead>,
    /// Whether somebody is there to answer.
    interactive: bool,
}

impl Terminal {
    /// Those of this process.
    pub fn from_stdio() -> Self {
        Self {
            out: Box::new(io::stdout()),
            err: Box::new(io::stderr()),
            input: Box::new(io::BufReader::new(io::stdin())),
            interactive: io::stdin().is_terminal() && io::stderr().is_terminal(),
        }
    }

    /// For tests: `input` is what somebody types.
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

    /// Writes to standard output.
    pub fn print(&mut self, text: impl fmt::Display) -> io::Result<()> {
        output::write_escaped(&mut self.out, text)
    }

    /// Writes a line to standard output.
    pub fn print_line(&mut self, text: impl fmt::Display) -> io::Result<()> {
        output::write_escaped(&mut self.out, format_args!("{text}\n"))
    }

    /// Writes a line to standard error.
    pub fn eprint_line(&mut self, text: impl fmt::Display) -> io::Result<()> {
        output::write_escaped(&mut self.err, format_args!("{text}\n"))
    }

    /// Asks before something that cannot be undone. Without a terminal only `yes` lets it pass.
    pub fn confirm(&mut self, yes: bool, warning: &str) -> Result<(), CliError> {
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

    /// Reads a secret from standard input: one line, which a terminal does not show.
    pub fn read_secret(&mut self, prompt: &str) -> Result<Zeroizing<String>, CliError> {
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
}
