//! The comparisons of the cluster with the model. `sabotage` shows that each of them can fail.

pub mod bystanders;
pub mod cleartext;
pub mod interfaces;
pub mod leaks;
pub mod reachability;
pub mod routers;
pub mod state;
pub mod status;

use anyhow::{Result, ensure};

/// Maximum number of differences in an error message.
const MAX_LISTED: usize = 20;

fn expect_none(differences: &[String]) -> Result<()> {
    let listed = &differences[..differences.len().min(MAX_LISTED)];
    ensure!(differences.is_empty(), "{}", listed.join("\n"));
    Ok(())
}
