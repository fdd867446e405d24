//! `overlay init`, `overlay join` and `overlay leave`: create, join and leave a cluster.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use overlay_api::{
    SecretText,
    cluster::{InitRequest, Initialised, JoinRequest, LeaveRequest, ManagerAddresses, SubnetPool},
};
use overlay_cluster::{
    identity::{Role, token},
    log::settings::ClusterSettings,
    names::NodeName,
};
use overlay_config::HostPort;
use overlay_kernel::devices::shared_port;

use super::{
    CliError, Context, Format, Outcome, advertise::warn_about_tunnels, secret_file,
    store::cluster_key_instructions, store_options::StoreOptions, values,
};

/// Node options that `init` and `join` share.
#[derive(Debug, clap::Args)]
struct NodeOptions {
    /// Address on which the agent listens for connections from other nodes [default: the
    /// advertised addresses, port 7790]
    #[arg(long, visible_alias = "listen-addr", value_name = "ADDR[:PORT]", value_parser = values::parse_listen_address)]
    listen: Option<SocketAddr>,
    /// Name of the node [default: the hostname]
    #[arg(long)]
    name: Option<NodeName>,
    /// Set a label on the node. `network create --constraint` uses labels to limit who can attach
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = values::parse_label)]
    labels: Vec<(String, String)>,
}

#[derive(Debug, clap::Args)]
pub struct InitArguments {
    /// Follow this host's Docker Swarm: its nodes become members, and its managers become managers.
    /// Adopts the cluster to which this host already belongs
    #[arg(long)]
    swarm: bool,
    /// Addresses at which other nodes can reach this node: one address, or one IPv4 and one IPv6
    /// address [default with --swarm: the swarm node's address]
    #[arg(
        long,
        visible_alias = "advertise-addr",
        required_unless_present = "swarm",
        value_name = "ADDR[,ADDR]",
        value_delimiter = ',',
        value_parser = values::parse_address
    )]
    advertise: Vec<IpAddr>,
    #[command(flatten)]
    place: NodeOptions,
    /// Encrypt this manager's stored secrets with an unlock key, which you must supply with
    /// `overlay unlock` after each restart
    #[arg(long)]
    autolock: bool,
    /// Time between key rotations, from 10m to 7d [default: 12h]
    #[arg(long, value_name = "DURATION", value_parser = values::parse_rotation_interval)]
    key_rotation_interval: Option<Duration>,
    /// Address pool from which subnets are allocated to networks [default: 10.0.0.0/8,size=24]
    #[arg(
        long = "default-subnet-pool",
        visible_alias = "default-addr-pool",
        value_name = "NET[,size=PREFIX]",
        value_parser = values::parse_pool
    )]
    pools: Vec<SubnetPool>,
    /// UDP port for VXLAN traffic between all nodes of the cluster. Change it to avoid sharing the
    /// port with other VXLAN software [default: 4789]
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    vxlan_port: Option<u16>,
    /// Store the cluster state in the etcd at these client URLs, such as `https://etcd-1:2379`
    /// [default: the built-in Raft log]
    #[arg(long, value_name = "URL[,URL]", value_delimiter = ',')]
    store: Vec<String>,
    #[command(flatten)]
    store_options: StoreOptions,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

#[derive(Debug, clap::Args)]
pub struct JoinArguments {
    /// File that contains the join token (mode 0600), or `-` for standard input
    #[arg(long, value_name = "FILE")]
    token_file: PathBuf,
    /// Addresses or hostnames of managers. The first manager that responds is used
    #[arg(required = true, value_name = "ADDRESS", value_parser = values::parse_manager)]
    managers: Vec<HostPort>,
    /// Addresses at which other nodes can reach this node [default: the local address used to reach
    /// the manager]
    #[arg(
        long,
        visible_alias = "advertise-addr",
        value_name = "ADDR[,ADDR]",
        value_delimiter = ',',
        value_parser = values::parse_address
    )]
    advertise: Vec<IpAddr>,
    #[command(flatten)]
    place: NodeOptions,
}

#[derive(Debug, clap::Args)]
pub struct LeaveArguments {
    /// Only stop following the Docker Swarm. All nodes stay in the cluster, including this one
    #[arg(long, conflicts_with = "force")]
    swarm: bool,
    /// Leave even if this node is a manager, has attached endpoints, or cannot reach a manager
    #[arg(short, long)]
    force: bool,
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

pub async fn init(context: &mut Context, arguments: InitArguments) -> Result<Outcome, CliError> {
    let (advertise, place, pools) = (arguments.advertise, arguments.place, arguments.pools);
    let (vxlan_port, interval) = (arguments.vxlan_port, arguments.key_rotation_interval);
    let store = arguments.store_options.resolve(&arguments.store)?;
    values::validate_node_addresses(&advertise, place.listen)?;
    warn_about_tunnels(context, &advertise).await?;
    if !pools.is_empty() {
        let settings = ClusterSettings {
            subnet_pools: pools.iter().copied().map(Into::into).collect(),
            ..ClusterSettings::default()
        };
        settings.check().map_err(CliError::input)?;
    }
    let port = vxlan_port.unwrap_or(ClusterSettings::default().port);
    // A swarm always uses the port for its own networks.
    if !arguments.swarm
        && let Some(others) = other_port_users(port).await
    {
        context.terminal.eprint_line(format!(
            "UDP port {port} is also used by {others}. Sharing the port works unless two \
             networks have the same VNI. Use `--vxlan-port` to choose a different port for the \
             whole cluster."
        ))?;
    }
    let request = InitRequest {
        advertise,
        listen: place.listen,
        name: place.name,
        labels: values::collect_labels(&place.labels)?,
        autolock: arguments.autolock,
        key_rotation_interval_seconds: interval.map(|interval| interval.as_secs()),
        subnet_pools: pools,
        vxlan_port,
        store,
    };
    if arguments.swarm {
        return super::swarm::init(context, &request, arguments.format).await;
    }
    let response = context.client.init(&request).await?;
    context.print(arguments.format, &response, || {
        render_init_result(&response)
    })?;
    Ok(Outcome::Success)
}

/// Describes the other software on this host that uses the VXLAN UDP `port`. Returns `None` if
/// there is none or if the lookup fails.
async fn other_port_users(port: u16) -> Option<String> {
    let others = shared_port::describe_other_users(port).await.ok()?;
    (!others.is_empty()).then(|| others.join(", "))
}

fn render_init_result(response: &Initialised) -> String {
    let node = &response.membership;
    let mut text = format!(
        "Cluster {} initialised: current node {} ({}) is now a manager.\n\n",
        node.cluster, node.name, node.node
    );
    text += &join_instructions(Role::Worker, &response.worker_token, &response.managers);
    text += "To add a manager, run `overlay token show manager` and follow the instructions.\n";
    if let Some(key) = &response.unlock_key {
        text += "\n";
        text += &unlock_instructions(key);
    }
    if let Some(key) = &response.cluster_key {
        text += "\n";
        text += &cluster_key_instructions(key);
    }
    text
}

/// Formats up to three manager addresses as trailing arguments for `overlay join`.
pub fn manager_arguments(managers: &[SocketAddr]) -> String {
    let managers = managers.iter().take(3);
    managers.map(|manager| format!(" {manager}")).collect()
}

/// Returns the instructions for adding a node. The token is passed on standard input, because every
/// user on a host can read a process's arguments.
pub fn join_instructions(role: Role, token: &SecretText, managers: &[SocketAddr]) -> String {
    let addresses = manager_arguments(managers);
    format!(
        "To add a {role} to this cluster, run the following command on the new node and provide \
         the token\non standard input:\n\n    overlay join --token-file -{addresses}\n\n    {}\n\n",
        token.expose()
    )
}

pub fn unlock_instructions(key: &SecretText) -> String {
    format!(
        "To unlock this manager after it restarts, run `overlay unlock` and provide the following \
         key:\n\n    {}\n\nStore this key in a password manager. Without it, you cannot unlock \
         this manager.\n",
        key.expose()
    )
}

pub async fn join(context: &mut Context, arguments: JoinArguments) -> Result<Outcome, CliError> {
    let (managers, advertise, place) = (arguments.managers, arguments.advertise, arguments.place);
    values::validate_node_addresses(&advertise, place.listen)?;
    warn_about_tunnels(context, &advertise).await?;
    let labels = values::collect_labels(&place.labels)?;
    let token = secret_file::read(&arguments.token_file, "Join token", &mut context.terminal)?;
    token.parse::<token::JoinToken>().map_err(CliError::input)?;
    let mut addresses = Vec::new();
    for manager in &managers {
        addresses.extend(values::resolve_manager(manager).await?);
    }
    // The cluster's VXLAN port is unknown before joining, so check the default port.
    let port = ClusterSettings::default().port;
    if let Some(others) = other_port_users(port).await {
        context.terminal.eprint_line(format!(
            "UDP port {port} is also used by {others}. The cluster uses this port unless it was \
             created with `--vxlan-port`. Sharing the port works unless two networks have the \
             same VNI."
        ))?;
    }
    let request = JoinRequest {
        token: token.into(),
        managers: addresses,
        advertise,
        listen: place.listen,
        name: place.name,
        labels,
    };
    let joined = context.client.join(&request).await?;
    context.terminal.print_line(format!(
        "Node {} ({}) joined cluster {} as a {}.",
        joined.name, joined.node, joined.cluster, joined.role
    ))?;
    let names = managers.iter().filter(|it| it.name().is_some());
    let names = Vec::from_iter(names.map(ToString::to_string));
    if !names.is_empty()
        && let Err(error) = context
            .client
            .add_manager_addresses(&ManagerAddresses::new(names))
            .await
    {
        context.terminal.eprint_line(format!(
            "The agent did not store the managers' hostnames, so it will not follow them to new \
             addresses: {error}"
        ))?;
    }
    Ok(Outcome::Success)
}

pub async fn leave(context: &mut Context, arguments: &LeaveArguments) -> Result<Outcome, CliError> {
    if arguments.swarm {
        context.client.unfollow_orchestrator().await?;
        context
            .terminal
            .print_line("The cluster follows no swarm.")?;
        return Ok(Outcome::Success);
    }
    context.terminal.confirm(
        arguments.yes,
        "This node will leave the cluster, and its endpoints will be disconnected from their \
         networks.",
    )?;
    let force = arguments.force;
    context.client.leave(&LeaveRequest { force }).await?;
    context.terminal.print_line("Node left the cluster.")?;
    Ok(Outcome::Success)
}
