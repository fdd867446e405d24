//! `overlay network create`: translates Docker-compatible flags into a network creation request.

use std::net::IpAddr;

use anyhow::anyhow;
use ipnet::IpNet;
use overlay_api::network::NetworkCreate;
use overlay_cluster::{names::NetworkName, network::rules::Rule};

use super::{
    CliError, Context, Outcome,
    request::{build_subnet_specs, label_mtu, parse_options, validate_request},
    values,
};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Name of the network
    name: NetworkName,
    /// Network driver. Only `overlay` is supported
    #[arg(short, long, default_value = "overlay", value_parser = parse_driver)]
    driver: String,
    /// Encrypt the traffic between hosts (same as `--opt encrypted`)
    #[arg(long)]
    encrypted: bool,
    /// Set a network option: `encrypted`, `mtu=BYTES`, `vni=NUMBER`, `replicate` (forward broadcast
    /// and multicast), `gateway` (connect hosts to the network), `egress` (allow outbound access
    /// with SNAT), `dns=false` (no DNS resolver), `service=NAME,…` (create services),
    /// `publish=SERVICE:[ADDR:]HOST_PORT:PORT[/udp],…` (create services and publish their ports) or
    /// `publish-on=KEY=VALUE,…` (publish only on the nodes with these labels). Docker's
    /// `com.docker.network.driver.mtu=BYTES` and
    /// `com.docker.network.driver.overlay.vxlanid_list=NUMBER` are also accepted
    #[arg(short, long = "opt", value_name = "NAME[=VALUE]")]
    options: Vec<String>,
    /// Subnet in CIDR notation. Repeat it for further subnets or for both IP families [default:
    /// allocated from the cluster's address pools]
    #[arg(long = "subnet", value_name = "NET", value_parser = values::parse_subnet)]
    subnets: Vec<IpNet>,
    /// Gateway address, which is never assigned to an endpoint. With `--opt gateway`, each host
    /// uses this address [default: the first address of the subnet]
    #[arg(long = "gateway", value_name = "ADDR", value_parser = values::parse_address, requires = "subnets")]
    gateways: Vec<IpAddr>,
    /// Allocate endpoint addresses from this part of the subnet
    #[arg(long = "ip-range", value_name = "NET", value_parser = values::parse_subnet, requires = "subnets")]
    ranges: Vec<IpNet>,
    /// Allow any user with access to a node's agent to attach containers. If `false`, only an
    /// orchestrator (or `overlay endpoint attach --managed`) can attach them, as in Docker
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_value_t = true,
        default_missing_value = "true"
    )]
    attachable: bool,
    /// Set a label on the network
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = values::parse_label)]
    labels: Vec<(String, String)>,
    /// Restrict which nodes and endpoints can attach, based on their labels: `node.KEY==VALUE`,
    /// `node.KEY!=VALUE`, `node.KEY`, `!node.KEY`, or the same forms with `endpoint.`
    #[arg(long = "constraint", value_name = "RULE")]
    rules: Vec<Rule>,

    // The remaining flags exist in `docker network create`. They are parsed here only so that
    // unsupported uses get a helpful error message.
    #[arg(long, hide = true)]
    internal: bool,
    #[arg(long, hide = true)]
    ingress: bool,
    #[arg(long, hide = true)]
    ipv6: bool,
    #[arg(long, hide = true)]
    config_only: bool,
    #[arg(long, hide = true, value_name = "NETWORK")]
    config_from: Option<String>,
    #[arg(long, hide = true, value_name = "SCOPE")]
    scope: Option<String>,
    #[arg(long, hide = true, value_name = "DRIVER")]
    ipam_driver: Option<String>,
    #[arg(long, hide = true, value_name = "OPT")]
    ipam_opt: Vec<String>,
    #[arg(long, hide = true, value_name = "NAME=ADDR")]
    aux_address: Vec<String>,
}

fn parse_driver(text: &str) -> Result<String, String> {
    match text {
        "overlay" => Ok(text.to_owned()),
        "bridge" | "host" | "ipvlan" | "macvlan" | "none" => Err(
            "this command creates only multi-host networks: use `docker network create` for this \
             driver, or use `overlay` as the driver"
                .into(),
        ),
        _ => Err("unknown driver: use `overlay`".into()),
    }
}

/// Returns an error message if the arguments use a Docker flag in an unsupported way.
fn unsupported_flag_error(arguments: &Arguments) -> Option<String> {
    let reject = |flag: &str, reason: &str| Some(format!("--{flag} is not supported: {reason}"));
    if arguments.internal {
        return reject(
            "internal",
            "to create a network without outbound access, use `--opt egress=false`",
        );
    }
    if arguments.ingress {
        return reject(
            "ingress",
            "the routing mesh needs no ingress network, so omit this flag",
        );
    }
    if arguments.ipv6 && !arguments.subnets.iter().any(|net| net.addr().is_ipv6()) {
        return Some("--ipv6 requires an IPv6 subnet: add one with --subnet".into());
    }
    if arguments.config_only || arguments.config_from.is_some() {
        return reject(
            "config-only and --config-from",
            "a network has the same configuration on all nodes, so pass its options to this \
             command",
        );
    }
    match arguments.scope.as_deref() {
        None | Some("swarm" | "cluster" | "global") => {}
        Some(_) => {
            return reject(
                "scope",
                "a network always spans the whole cluster, so omit this flag",
            );
        }
    }
    if arguments
        .ipam_driver
        .as_ref()
        .is_some_and(|driver| driver != "default")
        || !arguments.ipam_opt.is_empty()
    {
        return reject(
            "ipam-driver and --ipam-opt",
            "nodes lease addresses from the managers, so omit these flags",
        );
    }
    if !arguments.aux_address.is_empty() {
        return reject(
            "aux-address",
            "to keep addresses unallocated, use an --ip-range that excludes them",
        );
    }
    None
}

fn build_request(arguments: Arguments) -> Result<NetworkCreate, CliError> {
    if let Some(reason) = unsupported_flag_error(&arguments) {
        return Err(CliError::Input(anyhow!(reason)));
    }
    let invalid = |reason: String| CliError::Input(anyhow!(reason));
    let options = parse_options(&arguments.options).map_err(invalid)?;
    let has_value = |option: &&String| option.starts_with("encrypted=");
    if arguments.encrypted
        && !options.encrypted
        && let Some(option) = arguments.options.iter().find(has_value)
    {
        return Err(CliError::Input(anyhow!(
            "--encrypted conflicts with `--opt {option}`: remove one of them"
        )));
    }
    let request = NetworkCreate {
        name: arguments.name,
        vni: options.vni,
        encrypted: arguments.encrypted || options.encrypted,
        attachable: arguments.attachable,
        replicate: options.replicate,
        mtu: options.mtu,
        subnets: build_subnet_specs(&arguments.subnets, &arguments.gateways, &arguments.ranges)
            .map_err(invalid)?,
        rules: arguments.rules,
        labels: options
            .connectivity(false)
            .add_to_labels(values::collect_labels(&arguments.labels)?)
            .and_then(|labels| options.label_services(labels))
            .and_then(|labels| label_mtu(&arguments.options, labels))
            .map_err(CliError::input)?,
    };
    validate_request(&request).map_err(invalid)?;
    Ok(request)
}

pub async fn run(context: &mut Context, arguments: Arguments) -> Result<Outcome, CliError> {
    let request = build_request(arguments)?;
    let network = context.client.create_network(&request).await?;
    context.terminal.print_line(network.name)?;
    Ok(Outcome::Success)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use overlay_api::network::SubnetSpec;
    use overlay_ebpf::abi::Vni;

    use super::*;

    #[derive(Debug, clap::Parser)]
    struct Create {
        #[command(flatten)]
        arguments: Arguments,
    }

    fn create(line: &str) -> Result<NetworkCreate, String> {
        let line = std::iter::once("create").chain(line.split_whitespace());
        let create = Create::try_parse_from(line).map_err(|error| error.to_string())?;
        build_request(create.arguments).map_err(|failure| match failure {
            CliError::Input(error) | CliError::Runtime(error) => error.to_string(),
        })
    }

    #[test]
    fn network_create_parses_example_from_docker_documentation() {
        let parsed =
            create("--opt encrypted --driver overlay --subnet 10.0.9.0/24 my-multi-host-network")
                .unwrap();
        assert_eq!(parsed.name.as_str(), "my-multi-host-network");
        assert!(parsed.encrypted && parsed.attachable && !parsed.replicate);
        assert_eq!(parsed.subnets[0].subnet.to_string(), "10.0.9.0/24");
        assert_eq!((parsed.mtu, parsed.vni), (None, None));
    }

    #[test]
    fn encrypted_flag_is_equivalent_to_opt_encrypted() {
        for line in [
            "--encrypted n",
            "--encrypted -o encrypted n",
            "--encrypted -o encrypted=true n",
        ] {
            assert!(create(line).unwrap().encrypted, "{line}");
        }
        assert!(!create("n").unwrap().encrypted);
        for option in ["encrypted=false", "encrypted=0"] {
            assert_eq!(
                create(&format!("--encrypted --opt {option} n")).unwrap_err(),
                format!("--encrypted conflicts with `--opt {option}`: remove one of them")
            );
        }
    }

    #[test]
    fn options_accept_docker_and_short_names() {
        for (line, expected) in [
            ("-o encrypted=true n", (true, None, None)),
            ("-o encrypted= n", (true, None, None)),
            ("-o encrypted=false n", (false, None, None)),
            (
                "-o com.docker.network.driver.mtu=1400 n",
                (false, Some(1400), None),
            ),
            ("-o mtu=1400 -o vni=5000 n", (false, Some(1400), Some(5000))),
            (
                "-o com.docker.network.driver.overlay.vxlanid_list=5000 n",
                (false, None, Some(5000)),
            ),
        ] {
            let parsed = create(line).unwrap();
            let vni = parsed.vni.map(Vni::get);
            assert_eq!((parsed.encrypted, parsed.mtu, vni), expected, "{line}");
        }
    }

    #[test]
    fn invalid_network_create_arguments_are_rejected_with_a_reason() {
        for (line, reason) in [
            ("-o encrypted=maybe n", "neither true nor false"),
            ("-o mtu n", "mtu=1400"),
            ("-o mtu=x n", "mtu=1400"),
            ("-o mtu=10 --subnet 10.0.9.0/24 n", "MTU of 10"),
            ("-o vni=1,2 n", "vni=4097"),
            ("-o vni=1 n", "vni=1"),
            (
                "-o mtu=1400 -o com.docker.network.driver.mtu=1500 n",
                "the same thing",
            ),
            ("-o secure n", "unknown option `secure`"),
            ("--driver bridge n", "docker network create"),
            ("--driver weave n", "use `overlay`"),
            ("--internal n", "use `--opt egress=false`"),
            ("--ingress n", "needs no ingress network"),
            ("--ipv6 n", "--subnet"),
            ("--scope local n", "whole cluster"),
            ("--ipam-driver x n", "lease"),
            ("--aux-address a=10.0.9.5 n", "--ip-range"),
            ("--config-only n", "same configuration on all nodes"),
            ("--subnet 10.0.9.1/24 n", "did you mean 10.0.9.0/24"),
            ("--subnet 10.0.9.0 n", "ADDRESS/PREFIX"),
            ("--subnet 169.254.1.0/24 n", "link-local"),
            ("--subnet 10.0.9.0/24 --subnet 10.0.8.0/23 n", "overlap"),
            ("--subnet 10.0.9.0/24 --gateway 10.0.8.1 n", "10.0.8.1"),
            (
                "--subnet 10.0.9.0/24 --ip-range 10.0.8.0/25 n",
                "10.0.8.0/25",
            ),
            ("--gateway 10.0.8.1 n", "--subnet"),
            ("--constraint zone==a n", "node.KEY==VALUE"),
            ("--label =x n", "not a valid label key"),
            ("-n", "unexpected argument"),
            ("_n", "not a valid network name"),
        ] {
            let error = create(line).expect_err(line);
            assert!(error.contains(reason), "{line}: {error}");
        }
    }

    #[test]
    fn gateways_and_ranges_are_assigned_to_their_subnet() {
        let parsed = create(
            "--subnet 10.0.9.0/24 --subnet fd00:9::/64 --gateway fd00:9::5 --gateway 10.0.9.9 --ip-range 10.0.9.128/25 n",
        )
        .unwrap();
        let text = |spec: &SubnetSpec| {
            let gateway = spec.gateway.map(|gateway| gateway.to_string());
            (gateway, spec.ip_range.map(|range| range.to_string()))
        };
        assert_eq!(
            text(&parsed.subnets[0]),
            (Some("10.0.9.9".into()), Some("10.0.9.128/25".into()))
        );
        assert_eq!(text(&parsed.subnets[1]), (Some("fd00:9::5".into()), None));
    }
}
