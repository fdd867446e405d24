//! The error type of all commands, which determines the exit status.

use crate::api::client::ClientError;

/// A command that did not run.
#[derive(Debug)]
pub(super) enum CliError {
    /// 2: what was asked for makes no sense.
    Input(anyhow::Error),
    /// 1: it makes sense, and this host could not.
    Runtime(anyhow::Error),
}

impl<E: Into<anyhow::Error>> From<E> for CliError {
    fn from(error: E) -> Self {
        let error = error.into();
        match error.downcast_ref::<ClientError>() {
            Some(client_error) if client_error.is_input() => Self::Input(error),
            _ => Self::Runtime(error),
        }
    }
}

impl CliError {
    pub(super) fn input(error: impl Into<anyhow::Error>) -> Self {
        Self::Input(error.into())
    }
}
