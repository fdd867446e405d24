//! `overlay-agent restore-routes`: restores the stored `unreachable` routes, the subnet filter and the
//! rules for the host's routes at boot, before the network comes up.

use std::path::Path;

use anyhow::{Result, anyhow};
use overlay_config::Config;
use overlay_firewall::{self as firewall, FirewallView};
use overlay_kernel::{
    routing::{exit, unreachable},
    rtnl::Handle,
};
use overlay_storage::{self as state, Directories};

/// Restores as many routes as possible, and returns the errors.
pub fn run(config_path: Option<&Path>) -> Vec<anyhow::Error> {
    let mut errors = Vec::new();
    // Continue despite an invalid configuration. The agent will not start in that case, so the
    // routes are needed all the more.
    let config = overlay_config::load(config_path).unwrap_or_else(|error| {
        let context = "using the default state directory, because the configuration is invalid";
        errors.push(anyhow!("{context}: {error}"));
        Config::default()
    });
    let state_dir = Directories::from(&config).state;
    let mut builder = tokio::runtime::Builder::new_current_thread();
    match builder.enable_all().build() {
        Ok(runtime) => runtime.block_on(async {
            errors.extend(restore_exit_routing(&state_dir).await.err());
            let restored = restore_subnets(&state_dir, &mut errors).await;
            errors.extend(restored.err());
        }),
        Err(error) => errors.push(anyhow!("cannot start the async runtime: {error}")),
    }
    errors
}

async fn restore_exit_routing(state_dir: &Path) -> Result<()> {
    if let Some(stored) = state::exit_routing::read(state_dir)? {
        exit::install(&Handle::open()?, &FirewallView::default(), Some(&stored)).await?;
    }
    Ok(())
}

async fn restore_subnets(state_dir: &Path, errors: &mut Vec<anyhow::Error>) -> Result<()> {
    let stored = state::unreachable::read(state_dir)?;
    let path = state::unreachable::path(state_dir);
    errors.extend(stored.invalid_lines.iter().map(|number| {
        let path = path.display();
        anyhow!("line {number} of {path} is not a valid subnet: correct or delete it")
    }));
    let handle = Handle::open()?;
    for subnet in stored.routes.into_keys() {
        let Err(error) = unreachable::add(&handle, subnet).await else {
            continue;
        };
        // A host that was booted without IPv6 cannot send to an IPv6 subnet.
        let is_unsupported = matches!(error.errno(), Some(libc::EOPNOTSUPP | libc::EAFNOSUPPORT));
        if !(is_unsupported && subnet.addr().is_ipv6()) {
            errors.push(error.into());
        }
    }
    if let Some(filter) = state::filtered_subnets::read(state_dir)? {
        firewall::subnets::install(&FirewallView::default(), Some(&filter)).await?;
    }
    Ok(())
}
