//! The error for an invalid policy file.

use std::fmt;

use overlay_primitives::diagnostic::Message;

/// Maximum number of characters of a key or value that a message quotes.
pub(super) const MAX_QUOTED: usize = 64;

/// Why a policy file is invalid. The text has the line and the cause, but not the file's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyFileError {
    /// The line number, starting at 1. `None` if the error concerns the whole file.
    pub line: Option<usize>,
    pub(super) cause: Message,
}

impl PolicyFileError {
    pub(super) fn at(line: usize, problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        let problem: String = problem.into();
        Self {
            line: Some(line),
            cause: Message::from(problem).with_remedy(remedy),
        }
    }
}

impl fmt::Display for PolicyFileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(line) = self.line {
            write!(f, "line {line}: ")?;
        }
        write!(f, "{}", self.cause)
    }
}

impl std::error::Error for PolicyFileError {}

/// Returns the start of `text` in quotation marks, with invisible characters escaped.
pub fn quote(text: &str) -> String {
    let start = format!("{text:.MAX_QUOTED$}");
    let ellipsis = if start.len() < text.len() { "..." } else { "" };
    format!("{start:?}{ellipsis}")
}
