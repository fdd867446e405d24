//! Tests `overlay trace`, `overlay connectivity-test`, `overlay support-bundle` and `--since`.

pub mod bundle;
pub mod connectivity;
mod duration;
pub mod trace;

use anyhow::Result;
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster},
    lab::command::{self, Output},
};

/// Runs `overlay` with the space-separated `arguments`, whatever its exit status.
fn run(cluster: &Cluster, node: u32, arguments: &str) -> Result<Output> {
    let arguments = Vec::from_iter(arguments.split(' '));
    command::run(&mut cluster.command(node, &arguments)?, COMMAND_TIMEOUT * 2)
}
