//! Stub of `overlay dataplane log` for builds without the `aya-log` feature.

use anyhow::anyhow;
use overlay_storage::Directories;

use crate::{CliError, Outcome};

pub async fn run(_: &Directories) -> Result<Outcome, CliError> {
    Err(CliError::Runtime(anyhow!(
        "this `overlay` binary was built without the `aya-log` feature, which is required to \
         read BPF logs: run `cargo xtask build --log` to build the binary and the BPF programs \
         with logging"
    )))
}
