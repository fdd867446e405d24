//! The error type of all commands, which determines the exit status.

use overlay_api::client::ClientError;

/// The error of a failed command. The variant determines the exit status.
#[derive(Debug)]
pub(super) enum CliError {
    /// The arguments or input files are invalid. Exit status 2.
    Input(anyhow::Error),
    /// The input is valid, but the operation failed. Exit status 1.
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

    pub(super) fn into_inner(self) -> anyhow::Error {
        let (Self::Input(error) | Self::Runtime(error)) = self;
        error
    }
}
