//! Sets and observes the table `inet overlay_gateway`.
//!
//! Releases of nft list such rules each in their own way. So the table is compared with how it was listed when it was set.

use std::collections::BTreeSet;

use overlay_core::{dataplane::objects::GatewayTable, endpoint::port::Protocol};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use super::{gateway_rules, has_nft, nft, table};
use crate::{
    kernel::{
        conntrack,
        host::{Host, HostError},
    },
    state::gateways::{self, SetTable},
};

pub(super) const NAME: &str = "overlay_gateway";

pub(in crate::kernel) async fn observe(host: &Host) -> Result<Option<GatewayTable>, HostError> {
    if !has_nft(host).await {
        return Ok(None);
    }
    let listed = match host.firewall.listed().await {
        Err(super::FirewallError::NftMissing) => return Ok(None),
        listed => listed?,
    };
    Ok(listed.gateway.map(|digest| {
        let set = gateways::table(&host.directories.run).filter(|set| set.digest == digest);
        set.map(|set| set.table).unwrap_or_default()
    }))
}

pub(super) fn digest(listing: &[Value]) -> [u8; 32] {
    Sha256::digest(table::normal(listing).concat()).into()
}

/// Replaces the table in one transaction. Connections go on: the kernel remembers their translation.
pub(in crate::kernel) async fn change(
    host: &Host,
    wanted: Option<&GatewayTable>,
) -> Result<(), HostError> {
    let before = gateways::table(&host.directories.run).map(|set| set.table);
    let mut script = format!("add table inet {NAME}\ndelete table inet {NAME}\n");
    if let Some(wanted) = wanted {
        script += &format!(
            "table inet {NAME} {{\n{}}}\n",
            gateway_rules::chains(wanted)
        );
    }
    nft::run_script("install the gateway firewall rules", &script).await?;
    let set = wanted.cloned().zip(nft::list_table(NAME).await?);
    let set = set.map(|(table, listing)| SetTable {
        table,
        digest: digest(&listing),
    });
    gateways::keep_table(&host.directories.run, set.as_ref())?;
    // The same table is set again after others have removed it.
    let ports = moved_udp_ports(
        before.as_ref().filter(|before| Some(*before) != wanted),
        wanted,
    );
    if !ports.is_empty()
        && let Err(error) = conntrack::forget_ports(&ports).await
    {
        tracing::warn!(%error, "failed to delete conntrack entries; existing clients of published UDP ports reach \
             the new destination only after their entries expire");
    }
    Ok(())
}

fn moved_udp_ports(before: Option<&GatewayTable>, now: Option<&GatewayTable>) -> BTreeSet<u16> {
    let [before, now] = [before, now].map(|table| {
        let gateways = table.into_iter().flat_map(|table| &table.gateways);
        let ports = gateways.flat_map(|gateway| &gateway.ports);
        ports
            .filter(|(port, _)| port.protocol == Protocol::Udp)
            .collect::<BTreeSet<_>>()
    });
    before
        .symmetric_difference(&now)
        .map(|(port, _)| port.host.get())
        .collect()
}
