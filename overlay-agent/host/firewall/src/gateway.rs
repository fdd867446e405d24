//! Installs and observes the table `inet overlay_gateway`.
//!
//! The gateways' state cannot be reconstructed from their rules. It is recorded in the run
//! directory, and counts as installed while the kernel has exactly the rules that follow from it.

use std::path::Path;

use overlay_dataplane::{objects::GatewayTable, underlay::KernelFeatures};
use overlay_storage::gateways;

use super::{FirewallError, FirewallView, gateway_rules, has_nft};

pub(super) const NAME: &str = "overlay_gateway";

/// Returns the installed state, which is empty if the table was altered. Returns `None` if the
/// table does not exist.
pub async fn observe(
    view: &FirewallView,
    features: Option<KernelFeatures>,
    run: &Path,
) -> Result<Option<GatewayTable>, FirewallError> {
    if !has_nft(view, features).await {
        return Ok(None);
    }
    let snapshot = view.own.snapshot().await?;
    Ok(snapshot.gateway_table(|| gateways::read_table(run)))
}

/// Installs `desired`, or deletes the table if `desired` is `None`.
pub async fn install(
    view: &FirewallView,
    desired: Option<&GatewayTable>,
) -> Result<(), FirewallError> {
    let contents = desired.map(gateway_rules::contents);
    view.own.install(vec![(NAME, contents)]).await
}
