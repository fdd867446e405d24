//! Saves and restores the terminal settings around an interactive guest session.

use std::ffi::OsString;
use std::process::{Command, Stdio};

use crate::command;

/// Restores the saved terminal settings on drop. QEMU leaves the terminal in raw mode when it is
/// killed.
pub struct TerminalGuard(Option<OsString>);

impl TerminalGuard {
    pub fn save() -> Self {
        let settings = stty(&["-g".into()]).map(|s| s.trim().into());
        Self(settings)
    }

    /// Returns the terminal's size as rows and columns.
    pub fn size() -> Option<(String, String)> {
        let size = stty(&["size".into()])?;
        let (rows, columns) = size.trim().split_once(' ')?;
        Some((rows.to_owned(), columns.to_owned()))
    }
}

impl Drop for TerminalGuard {
    fn drop(&mut self) {
        if let Some(settings) = self.0.take() {
            stty(&[settings]);
        }
    }
}

fn stty(arguments: &[OsString]) -> Option<String> {
    let output = Command::new(command::find_program("stty")?)
        .args(arguments)
        .stdin(Stdio::inherit())
        .output()
        .ok()?;
    String::from_utf8(output.stdout).ok()
}
