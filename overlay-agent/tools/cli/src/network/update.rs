//! `overlay network update`: translates flags into a request to change a network.

use std::time::Duration;

use anyhow::anyhow;
use ipnet::IpNet;
use overlay_api::{
    network::NetworkUpdate, network_change::NetworkChangeRequest,
    network_options::DOCKER_MTU_OPTION,
};
use overlay_cluster::network::row::NetworkAttributes;

use super::{CliError, Context, Outcome, progress, request::parse_options, values};

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
pub struct Arguments {
    /// Network name or VXLAN ID (VNI)
    network: String,
    /// Encrypt the traffic between hosts without losing packets. This cannot be undone
    #[arg(long, group = "change")]
    encrypted: bool,
    /// Change a network option: `encrypted`, `mtu=BYTES` (0 derives it from the underlay),
    /// `replicate`, `gateway` or `egress`. Add `=false` to turn one of the last three off
    #[arg(short, long = "opt", value_name = "NAME[=VALUE]", group = "change")]
    options: Vec<String>,
    /// Add a subnet, or widen one. Running endpoints keep their addresses. This cannot be undone
    #[arg(long = "subnet", alias = "subnet-add", value_name = "NET",
        value_parser = values::parse_subnet, group = "change")]
    subnets: Vec<IpNet>,
    /// Whether users may attach containers
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true,
        default_missing_value = "true", group = "change")]
    attachable: Option<bool>,
    /// Add a label, or change its value
    #[arg(long, value_name = "KEY=VALUE", value_parser = values::parse_label, group = "change")]
    label_add: Vec<(String, String)>,
    /// Remove a label
    #[arg(long, value_name = "KEY", group = "change")]
    label_rm: Vec<String>,
    /// One-line description, which `network inspect` shows on every node
    #[arg(long, value_name = "TEXT", group = "change")]
    description: Option<String>,
    /// Finish the encryption without this node. Its containers lose their traffic until its agent
    /// has learned of the change
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    cut_off: Vec<String>,
    /// Only check that every node could make the change
    #[arg(long)]
    dry_run: bool,
    /// Stop waiting after this time, such as `2m`. The managers continue the change
    #[arg(long, value_name = "DURATION", value_parser = values::parse_duration)]
    timeout: Option<Duration>,
    /// Do not prompt before closing published ports
    #[arg(short, long)]
    yes: bool,
    /// Remove a subnet (not supported)
    #[arg(long, hide = true, value_parser = unsupported_removal)]
    subnet_rm: Option<String>,
}

fn unsupported_removal(_: &str) -> Result<String, String> {
    Err("a network cannot shrink: create another network".into())
}

fn build_request(arguments: &Arguments) -> Result<NetworkChangeRequest, CliError> {
    let invalid = |reason: String| CliError::Input(anyhow!(reason));
    let options = parse_options(&arguments.options).map_err(invalid)?;
    let mut request = NetworkChangeRequest::default();
    for name in arguments
        .options
        .iter()
        .filter_map(|it| it.split('=').next())
    {
        match name {
            "encrypted" => request.encrypted = Some(options.encrypted),
            "replicate" => request.replicate = Some(options.replicate),
            "gateway" => request.gateway = options.gateway,
            "egress" => request.egress = Some(options.egress.into()),
            "mtu" | DOCKER_MTU_OPTION => {
                (request.mtu, request.link_mtu) = (options.mtu, name == DOCKER_MTU_OPTION);
            }
            "service" | "publish" | "publish-on" => {
                return Err(invalid(format!(
                    "option `{name}` applies only to a new network: use `overlay service`"
                )));
            }
            _ => {
                return Err(invalid(format!(
                    "option `{name}` cannot be changed: create another network"
                )));
            }
        }
    }
    if arguments.encrypted && request.encrypted.replace(true) == Some(false) {
        let reason = "--encrypted conflicts with `--opt encrypted=false`: remove one of them";
        return Err(invalid(reason.into()));
    }
    if !arguments.cut_off.is_empty() && request.encrypted != Some(true) {
        let reason = match arguments.subnets.is_empty() {
            true => "--cut-off applies only to an encryption: add --encrypted",
            false => {
                "--cut-off applies only to an encryption: start the node's agent, or remove the \
                 node with `overlay node rm`"
            }
        };
        return Err(invalid(reason.into()));
    }
    let mut added = arguments.label_add.iter();
    if let Some((key, _)) = added.find(|(key, _)| arguments.label_rm.contains(key)) {
        return Err(invalid(format!(
            "label `{key}` cannot be both added and removed: use either --label-add or --label-rm"
        )));
    }
    request.subnets_add = arguments.subnets.iter().copied().map(Into::into).collect();
    request.attachable = arguments.attachable;
    request.labels_add = values::collect_labels(&arguments.label_add)?;
    request.labels_remove.clone_from(&arguments.label_rm);
    request.cut_off.clone_from(&arguments.cut_off);
    Ok(request)
}

pub async fn run(context: &mut Context, arguments: Arguments) -> Result<Outcome, CliError> {
    let (network, mut request) = (&arguments.network, build_request(&arguments)?);
    if request != NetworkChangeRequest::default() {
        // An invalid description must not fail the command after the other changes.
        let description = arguments.description.clone().unwrap_or_default();
        let checked = NetworkAttributes { description }.check();
        checked.map_err(CliError::input)?;
        request.dry_run = arguments.dry_run;
        let (client, terminal) = (&context.client, &mut context.terminal);
        progress::confirm(client, terminal, network, &mut request, arguments.yes).await?;
        progress::change(client, terminal, network, &request, arguments.timeout).await?;
    } else if arguments.dry_run {
        context.client.network(network).await?;
    }
    if let Some(description) = arguments.description.filter(|_| !arguments.dry_run) {
        let description = Some(description);
        let update = NetworkUpdate { description };
        context.client.update_network(network, &update).await?;
    }
    context.terminal.print_line(network)?;
    Ok(Outcome::Success)
}
