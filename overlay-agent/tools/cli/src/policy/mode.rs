//! `overlay policy mode`: sets and lists the modes in which policies are applied.

use clap::ValueEnum;
use overlay_api::policy::{
    HostPathsMode, PolicyMode, PolicyModeEntry, PolicyModeScope, PolicyModeUpdate,
};

use super::{
    super::{CliError, Context, Outcome, table},
    OutputOptions,
};

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Mode {
    /// Drop and report denied connections
    Enforce,
    /// Only report denied connections
    Audit,
}

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// The mode to set. Without it, the modes are listed
    #[arg(value_enum)]
    mode: Option<Mode>,
    /// Network name or VXLAN ID (VNI) [default: all networks]
    #[arg(long)]
    network: Option<String>,
    /// A namespace. Its mode takes precedence over a network's mode [default: all namespaces]
    #[arg(long)]
    namespace: Option<String>,
    /// Remove the mode that was set with the same `--network` and `--namespace`
    #[arg(long, conflicts_with = "mode")]
    unset: bool,
    /// Set or show the mode for egress to an endpoint's own node, forwarded DNS queries and Docker's bridge
    #[arg(long, conflicts_with_all = ["network", "namespace", "unset"])]
    host_paths: bool,
    #[command(flatten)]
    output: OutputOptions,
}

pub async fn run(context: &mut Context, arguments: Arguments) -> Result<Outcome, CliError> {
    let (network, namespace) = (arguments.network, arguments.namespace);
    let mode = arguments.mode.map(|mode| match mode {
        Mode::Enforce => PolicyMode::Enforce,
        Mode::Audit => PolicyMode::Audit,
    });
    let format = arguments.output.format();
    if arguments.host_paths {
        let current = match mode.map(HostPathsMode::new) {
            Some(update) => context.client.set_host_paths_mode(&update).await?,
            None => context.client.host_paths_mode().await?,
        };
        context.print(format, &current, || format!("{}\n", current.mode))?;
        return Ok(Outcome::Success);
    }
    let modes = match mode {
        Some(mode) => {
            let update = PolicyModeUpdate::new(mode, network, namespace);
            context.client.set_policy_mode(&update).await?
        }
        None if arguments.unset => {
            let scope = PolicyModeScope { network, namespace };
            context.client.unset_policy_mode(&scope).await?
        }
        None => list(context, network, namespace).await?,
    };
    let row = |it: &PolicyModeEntry| {
        let or_all = |name: &Option<String>| name.as_deref().unwrap_or("(all)").to_owned();
        let suffix = if it.default { " (default)" } else { "" };
        let mode = format!("{}{suffix}", it.mode);
        [or_all(&it.network), or_all(&it.namespace), mode]
    };
    let headers = ["NETWORK", "NAMESPACE", "MODE"];
    context.print(format, &modes, || {
        table::render_columns(headers, modes.iter().map(row))
    })?;
    Ok(Outcome::Success)
}

/// Returns the modes that can affect this network and namespace.
async fn list(
    context: &Context,
    network: Option<String>,
    namespace: Option<String>,
) -> Result<Vec<PolicyModeEntry>, CliError> {
    let mut modes = context.client.policy_modes().await?;
    let network = match network {
        // A removed network keeps its modes, but cannot be looked up.
        Some(name) if modes.iter().any(|it| it.network.as_ref() == Some(&name)) => Some(name),
        Some(given) => {
            let network = context.client.network(given).await?.network;
            Some(network.name.to_string())
        }
        None => None,
    };
    let overlaps = |a: &Option<String>, b: &Option<String>| a.is_none() || b.is_none() || a == b;
    modes.retain(|it| overlaps(&it.network, &network) && overlaps(&it.namespace, &namespace));
    Ok(modes)
}
