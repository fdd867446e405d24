//! Reads, installs and stores the host's [`ExitRouting`].

pub(crate) mod overrides;
pub(crate) mod rules;
mod tables;

use std::path::Path;

use overlay_dataplane::objects::{
    ExitRouting,
    exit_routing::{ExitAction, ExitState},
};
use overlay_firewall::{self as firewall, FirewallView};
use overlay_primitives::address::family::Family;
use overlay_storage::exit_routing as file;
use rtnetlink::packet_route::rule::RuleMessage;

use self::tables::Tables;
use super::route_ownership::exit_rule_number;
use crate::{
    host::{Host, HostError},
    rtnl::{Handle, RtnlError},
};

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

/// Returns the stored state, and how the kernel compares to it. `listed` has the host's routing rules.
pub(crate) async fn observe(
    host: &Host,
    listed: &[RuleMessage],
) -> Result<Option<ExitRouting>, HostError> {
    let stored = file::read(&host.directories.state);
    let has_file = !matches!(stored, Ok(None));
    let mut exit = stored.ok().flatten().unwrap_or_default();
    let table = firewall::exit::observe(&host.firewall, host.features, &exit).await?;
    // Skip the route dump if possible, because a host may have a million routes.
    if !has_file && table.is_none() && !listed.iter().any(|it| exit_rule_number(it).is_some()) {
        return Ok(None);
    }
    let mut is_intact = has_file && table == Some(true);
    for family in FAMILIES {
        is_intact = is_intact
            && rules::parse(listed, family) == exit.rules(family)
            && Tables::read(&host.rtnl, family, &exit).await?.are_current();
    }
    let is_displaced = FAMILIES.iter().any(|it| rules::are_displaced(listed, *it));
    exit.state = match (is_intact, is_displaced) {
        (false, _) => ExitState::Altered,
        (true, true) => ExitState::Displaced,
        (true, false) => ExitState::Installed,
    };
    Ok(Some(exit))
}

/// Installs and stores `desired`, or removes everything if it is `None`.
pub(crate) async fn apply(host: &Host, desired: Option<&ExitRouting>) -> Result<(), HostError> {
    let installed = install(&host.rtnl, &host.firewall, desired).await;
    // A full disk must not cause a leak now, and a kernel's error must not cause one after the next
    // boot. Until a removal has succeeded, the file makes the agent look for the routes.
    if desired.is_some() || installed.is_ok() {
        file::write(&host.directories.state, desired)?;
    }
    installed
}

/// Changes only the kernel. A part that fails does not keep the others from being installed.
pub async fn install(
    handle: &Handle,
    view: &FirewallView,
    desired: Option<&ExitRouting>,
) -> Result<(), HostError> {
    let none = ExitRouting::default();
    let ipv4 = install_family(handle, Family::V4, desired.unwrap_or(&none)).await;
    // A host that was booted without IPv6 cannot send to an IPv6 destination.
    let ipv6 = match Path::new("/proc/sys/net/ipv6").exists() {
        true => install_family(handle, Family::V6, desired.unwrap_or(&none)).await,
        false => Ok(()),
    };
    let table = match desired.is_some() || view.is_nft_available().await {
        true => firewall::exit::install(view, desired).await,
        false => Ok(()),
    };
    ipv4.and(ipv6)?;
    Ok(table?)
}

/// A destination that both the old and the new state steer is steered between any two changes.
async fn install_family(
    handle: &Handle,
    family: Family,
    desired: &ExitRouting,
) -> Result<(), RtnlError> {
    let tables = Tables::read(handle, family, desired).await?;
    tables.set(handle, ExitAction::Reject).await?;
    tables.remove(handle, ExitAction::Throw).await?;
    rules::replace(handle, family, &desired.rules(family)).await?;
    tables.set(handle, ExitAction::Throw).await?;
    tables.remove(handle, ExitAction::Reject).await
}
