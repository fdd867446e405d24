//! Installs and observes the table `inet overlay_gateway`.
//!
//! Each nft release lists this table's rules differently. Changes are therefore detected by
//! comparing the listing with a digest taken right after the installation.

use std::path::Path;

use overlay_core::dataplane::{objects::GatewayTable, underlay::KernelFeatures};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::{FirewallError, FirewallView, gateway_rules, has_nft, nft, table};
use crate::state::gateways::{self, AppliedGatewayTable};

pub(super) const NAME: &str = "overlay_gateway";

pub(in crate::kernel) async fn observe(
    view: &FirewallView,
    features: Option<KernelFeatures>,
    run: &Path,
) -> Result<Option<GatewayTable>, FirewallError> {
    if !has_nft(view, features).await {
        return Ok(None);
    }
    let snapshot = match view.snapshot().await {
        Err(FirewallError::NftMissing) => return Ok(None),
        snapshot => snapshot?,
    };
    Ok(snapshot.gateway.map(|digest| {
        let applied = gateways::read_table(run).filter(|applied| applied.digest == digest);
        applied.map(|applied| applied.table).unwrap_or_default()
    }))
}

pub(super) fn digest(listing: &[Value]) -> [u8; 32] {
    Sha256::digest(table::canonical_form(listing).concat()).into()
}

/// Installs `wanted`, or deletes the table if `wanted` is `None`. Returns the installed table with
/// the digest of its listing.
pub(in crate::kernel) async fn replace(
    desired: Option<&GatewayTable>,
) -> Result<Option<AppliedGatewayTable>, FirewallError> {
    let mut script = format!("add table inet {NAME}\ndelete table inet {NAME}\n");
    if let Some(desired) = desired {
        script += &format!(
            "table inet {NAME} {{\n{}}}\n",
            gateway_rules::render_chains(desired)
        );
    }
    nft::run_script("install the gateway firewall rules", &script).await?;
    let set = desired.cloned().zip(nft::list_table(NAME).await?);
    Ok(set.map(|(table, listing)| AppliedGatewayTable {
        table,
        digest: digest(&listing),
    }))
}
