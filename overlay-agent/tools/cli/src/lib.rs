//! The `overlay` command-line tool: argument parsing, dispatch to the subcommands, and exit
//! statuses.

// These macros replace the standard `print!` family.
#[macro_use]
extern crate overlay_environment;

mod address;
mod advertise;
mod backup;
mod backup_warnings;
mod by_name;
mod capture;
mod causes;
mod cluster_events;
pub mod cluster_file;
mod cluster_status;
mod cni;
mod complete;
mod confirm_time;
mod connectivity_test;
pub(crate) mod dataplane;
pub mod docker;
#[cfg(test)]
#[path = "../../../../tests/src/docs.rs"]
mod docs;
mod doctor;
mod endpoint;
mod eviction;
mod examples;
mod failure;
mod filter_keys;
mod floating;
mod flow_filter_check;
mod flows;
mod help;
mod history;
mod human;
mod keys;
mod listing;
mod lock;
mod membership;
mod network;
mod node;
mod ownable;
pub mod pages;
mod peers;
mod ping;
mod ping_all;
mod policy;
mod relays;
mod route;
mod secret_file;
mod service;
mod status;
mod stop;
mod store;
mod store_options;
mod support_bundle;
mod swarm;
mod table;
mod terminal;
#[cfg(test)]
mod tests;
mod throughput;
mod token;
mod top;
mod trace;
mod uninstall;
mod values;
mod web;

use std::{io::IsTerminal as _, path::PathBuf, process::ExitCode};

use anyhow::{Context as _, anyhow};
use clap::{Parser, Subcommand, ValueEnum};
use clap_complete::CompleteEnv;
use overlay_api::{
    SOCKET_NAME,
    client::ApiClient,
    status::{Problem, Severity},
};
use overlay_environment::{arguments, log_layer::EscapingLayer, log_targets::TargetFilter};
use overlay_kernel::bpf::PinnedBpf;
use overlay_storage::{DEFAULT_PIN_ROOT, DEFAULT_RUN_DIR, DEFAULT_STATE_DIR, Directories};
use serde::Serialize;
use tracing_subscriber::{EnvFilter, fmt, layer::SubscriberExt as _, util::SubscriberInitExt as _};

use self::{docker::DockerCommands, failure::CliError, terminal::Terminal};

/// Heading of the global options that locate the files of the agent and the data plane.
const DIRECTORY_OPTIONS: &str = "Directory options";

/// Manage an encrypted container overlay network with an eBPF data plane.
#[derive(Debug, Parser)]
#[command(name = "overlay", version)]
struct Arguments {
    /// Directory that keeps the overlay's BPF programs and maps loaded (pinned) while the agent is
    /// not running. It must be on a BPF file system
    #[arg(
        long,
        global = true,
        help_heading = DIRECTORY_OPTIONS,
        env = "OVERLAY_PIN_DIR",
        default_value = DEFAULT_PIN_ROOT
    )]
    pin_dir: PathBuf,
    /// Directory for state that must survive a reboot, such as the record of used keys
    #[arg(
        long,
        global = true,
        help_heading = DIRECTORY_OPTIONS,
        env = "OVERLAY_STATE_DIR",
        default_value = DEFAULT_STATE_DIR
    )]
    state_dir: PathBuf,
    /// Directory for runtime state, which does not survive a reboot
    #[arg(
        long,
        global = true,
        help_heading = DIRECTORY_OPTIONS,
        env = "OVERLAY_RUN_DIR",
        default_value = DEFAULT_RUN_DIR
    )]
    run_dir: PathBuf,
    /// Unix socket of the agent [default: agent.sock in the run directory]
    #[arg(
        long,
        global = true,
        help_heading = DIRECTORY_OPTIONS,
        env = "OVERLAY_SOCKET",
        value_name = "FILE"
    )]
    socket: Option<PathBuf>,
    /// Log more detail to standard error; use twice to log every step (RUST_LOG takes precedence)
    #[arg(short, long, global = true, action = clap::ArgAction::Count)]
    verbose: u8,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a new cluster with this node as its first manager
    Init(membership::InitArguments),
    /// Join a cluster as a worker or a manager, depending on the join token
    Join(membership::JoinArguments),
    /// Leave the cluster
    Leave(membership::LeaveArguments),
    /// Make the nodes' roles and labels, the networks, the routes, the services and the policies
    /// match a cluster file
    ///
    /// Objects that the file does not list are kept. Applying the same file again changes nothing.
    Apply(cluster_file::Arguments),
    /// Manage networks
    #[command(subcommand)]
    Network(network::NetworkCommand),
    /// Manage endpoints (the network interfaces of containers)
    #[command(subcommand)]
    Endpoint(endpoint::EndpointCommand),
    /// Manage services, which load-balance one address and name across several endpoints
    #[command(subcommand)]
    Service(service::ServiceCommand),
    /// Manage floating addresses, which move between endpoints, for example with keepalived
    #[command(subcommand)]
    Floating(floating::FloatingCommand),
    /// Manage routes, which send traffic through an exit node or from a fixed egress address
    #[command(subcommand)]
    Route(route::RouteCommand),
    /// Manage network policies, which restrict the connections of endpoints
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    /// Manage the IP addresses reserved on this node
    #[command(subcommand)]
    Address(address::AddressCommand),
    /// Manage the nodes of the cluster
    #[command(subcommand)]
    Node(node::NodeCommand),
    /// Manage join tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Show the encryption status and any problems
    Status(status::Arguments),
    /// Serve the web UI, which shows a live map of the cluster and searchable lists
    ///
    /// Prints a loopback URL that contains a secret, and serves the web UI at that URL until
    /// interrupted.
    Web(web::Arguments),
    /// Show live traffic rates for the containers on all hosts
    ///
    /// Keys: q quits, s changes the sort column, r reverses the order, / filters, and the arrow keys
    /// scroll.
    Top(top::Arguments),
    /// Monitor the connections on all hosts for a short time and list them by container and service
    /// name
    Flows(flows::Arguments),
    /// List the nodes to which this node has tunnels
    Peers(listing::ListOptions),
    /// Test whether container traffic can reach another node through the tunnel
    ///
    /// If the node does not respond, the command prints the likely cause and exits with status 1.
    Ping(ping::Arguments),
    /// Follow a probe from a container or an attached host, and show where it stops
    ///
    /// The source may be on any node, and needs no tools. If the probe does not reach the
    /// destination, the command prints the remedy and exits with status 1.
    Trace(trace::Arguments),
    /// Test the cluster's networking with temporary endpoints
    ///
    /// Checks connections between the nodes, large packets, encryption on the wire, names, services
    /// and egress. Run it on a manager. Exits with status 1 if a check fails.
    ConnectivityTest(connectivity_test::Arguments),
    /// Write an archive with the status, log, configuration and kernel state of all nodes
    ///
    /// The archive contains no keys and no tokens. On a worker, it covers only that node.
    SupportBundle(support_bundle::Arguments),
    /// Print events from the cluster and from this node
    Events(cluster_events::Arguments),
    /// Capture the traffic of this node's containers in a network to a file for Wireshark
    ///
    /// The file contains the unencrypted packets as the containers send and receive them. Each
    /// dropped packet has a comment with the drop reason. Requires root.
    Capture(capture::Arguments),
    /// Manage encryption keys and key rotation
    #[command(subcommand)]
    Keys(keys::KeysCommand),
    /// Manage the certificate authority that issues node certificates
    #[command(subcommand)]
    Ca(backup::CaCommand),
    /// Supply the unlock key to a manager that has autolock enabled, so that it can resume after a
    /// restart
    Unlock(lock::UnlockArguments),
    /// Rotate this manager's unlock key with `--rotate`. The current key is not stored and cannot be shown
    UnlockKey(lock::UnlockKeyArguments),
    /// Set whether this manager must be unlocked after a restart
    Autolock(lock::AutolockArguments),
    /// Confirm that this host's clock is correct. After the cluster was shut down for more than
    /// eight days, a single manager waits for this confirmation. Several managers wait only if no
    /// majority of their clocks agrees
    ConfirmTime(confirm_time::Arguments),
    /// Write an encrypted backup of the cluster state
    Backup(backup::BackupArguments),
    /// Restore a cluster from a backup or from etcd, with this node as its manager
    Restore(backup::RestoreArguments),
    /// Manage where the cluster state is stored: in the built-in Raft log or in etcd
    #[command(subcommand)]
    Store(store::StoreCommand),
    /// Set up the Docker integration on this host
    #[command(subcommand)]
    Docker(docker::DockerCommand),
    /// Set up podman and containerd on this host
    #[command(subcommand)]
    Cni(cni::CniCommand),
    /// Manage this host's packet forwarding and encryption (the data plane) directly, without a
    /// cluster
    #[command(subcommand)]
    Dataplane(DataplaneCommand),
    /// Check whether this host meets the requirements, and suggest a fix for each problem
    Doctor(FormatArguments),
    /// Remove the overlay's interfaces, firewall rules, CNI files, keys and state from this host
    ///
    /// The host's containers lose their overlay interfaces. No reboot is needed. Requires root, and
    /// the agent must be stopped. The command does not contact the cluster, and does not remove the
    /// overlay's programs or the agent's configuration file.
    Uninstall(uninstall::Arguments),
    /// Print a shell completion script
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Generate the man pages of `overlay` and `overlay-agent` for packaging
    #[command(hide = true)]
    Man {
        /// Output directory, such as /usr/share/man/man1
        #[arg(long)]
        out: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
enum DataplaneCommand {
    /// Set up the networks, peers and endpoints that a configuration file (the data-plane file)
    /// describes
    Apply(dataplane::apply::Arguments),
    /// Apply a data-plane file, then keep running and revert changes made by other software
    ///
    /// SIGHUP reloads the file. SIGINT and SIGTERM stop the command and leave the data plane in
    /// place.
    Watch(dataplane::watch::Arguments),
    /// Show the overlay's current configuration in the kernel and how it differs from the last
    /// applied configuration
    Show(FormatArguments),
    /// Print a sample of dropped packets. The `event_sample` setting determines how many drops
    /// there are for each printed one
    Events(dataplane::events::Arguments),
    /// Print a line for every dropped packet until interrupted. Requires BPF programs built with
    /// `cargo xtask build --log`
    Log,
    /// Remove all of the overlay's interfaces, BPF programs and keys from the kernel, which stops
    /// overlay traffic on this host
    Clear(dataplane::clear::Arguments),
    /// Generate random encryption keys for every pair of nodes, for use with a data-plane file
    Keygen(dataplane::keygen::Arguments),
    /// Load the overlay's BPF programs and attach them to a host network interface, without
    /// configuring any networks. They stay loaded after the command exits
    Load(dataplane::load::Arguments),
    /// Undo `load` (same as `clear --yes`)
    Unload,
    /// Check that this kernel accepts the overlay's BPF programs: load each one and print the
    /// result of the kernel's safety check (the verifier)
    Verify(dataplane::verify::Arguments),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Table,
    Json,
}

#[derive(Debug, clap::Args)]
struct FormatArguments {
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

/// The result of a command that ran to completion, which determines the exit status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// The command succeeded and found no problems. Exit status 0.
    Success,
    /// The command reported a problem, such as a network or peer whose traffic this host drops.
    /// Exit status 1.
    Problem,
}

impl Outcome {
    const fn success_if(success: bool) -> Self {
        if success {
            Self::Success
        } else {
            Self::Problem
        }
    }

    /// Returns [`Self::Success`] if all `problems` are only warnings.
    fn from_problems(problems: &[Problem]) -> Self {
        Self::success_if(problems.iter().all(|it| it.severity == Severity::Warning))
    }
}

/// Joins an error and its sources into one line. Sources that already appear in the text are
/// skipped, because many errors include their source in their own message.
fn format_error_chain(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if text.contains(cause.trim()) {
            continue;
        }
        if !text.is_empty() {
            text.push_str(": ");
        }
        text.push_str(cause.trim());
    }
    text
}

/// The API client and terminal that are passed to the commands that call the agent.
struct Context {
    client: ApiClient,
    terminal: Terminal,
}

impl Context {
    /// Prints `value` as JSON, or the text that `table` renders, as `format` selects.
    fn print(
        &mut self,
        format: Format,
        value: &impl Serialize,
        table: impl FnOnce() -> String,
    ) -> Result<(), CliError> {
        let text = match format {
            Format::Json => listing::to_json(value)?,
            Format::Table => table(),
        };
        Ok(self.terminal.print(text)?)
    }

    /// Like [`Self::print`] for the objects of an `inspect` command, with an empty line between them.
    fn print_each<T: Serialize>(
        &mut self,
        format: Format,
        items: &[T],
        render: impl Fn(&T) -> String,
    ) -> Result<(), CliError> {
        self.print(format, &items, || {
            listing::join(items.iter().map(render), "\n")
        })
    }
}

/// Returns the full clap definition of the CLI, including examples, filter keys and completers.
pub fn command() -> clap::Command {
    let command = <Arguments as clap::CommandFactory>::command();
    complete::add_completers(filter_keys::add_filter_keys(examples::add_examples(
        command,
    )))
}

/// Parses the arguments, runs the command, and returns the exit status. `agent_definition` returns
/// the command line of `overlay-agent`, for its man pages.
pub fn main(agent_definition: fn() -> clap::Command, docker: &dyn DockerCommands) -> ExitCode {
    // If a shell invoked this process to get completions, this call prints them and exits.
    CompleteEnv::with_factory(command).complete();
    let mut command = command();
    // Rendering the groups takes time, and a subcommand has its own help.
    if (std::env::args_os().skip(1)).all(|it| command.find_subcommand(it).is_none()) {
        command = help::group_commands(command);
    }
    let arguments: Arguments = arguments::parse(command);
    init_logging(arguments.verbose);
    // Use a single-threaded runtime, because the current network namespace is a per-thread
    // property.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("failed to start the async runtime");
    let runtime = match runtime {
        Ok(runtime) => runtime,
        Err(error) => return report_error(&error, 1),
    };
    match runtime.block_on(run(arguments, agent_definition, docker)) {
        Ok(Outcome::Success) => ExitCode::SUCCESS,
        Ok(Outcome::Problem) => ExitCode::from(1),
        // The reader of stdout exited early, as `head` does. That is not an error.
        Err(CliError::Runtime(error)) if is_broken_pipe(&error) => ExitCode::SUCCESS,
        Err(CliError::Runtime(error)) => report_error(&error, 1),
        Err(CliError::Input(error)) => report_error(&error, 2),
    }
}

fn report_error(error: &anyhow::Error, status: u8) -> ExitCode {
    let error = format_error_chain(error);
    eprintln!("overlay: {error}");
    arguments::print_typo_hint(&error);
    ExitCode::from(status)
}

fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error
        .downcast_ref::<std::io::Error>()
        .is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
}

async fn run(
    arguments: Arguments,
    agent_definition: fn() -> clap::Command,
    docker: &dyn DockerCommands,
) -> Result<Outcome, CliError> {
    let socket = arguments
        .socket
        .clone()
        .unwrap_or_else(|| arguments.run_dir.join(SOCKET_NAME));
    let mut context = Context {
        client: ApiClient::new(socket.clone()),
        terminal: Terminal::from_stdio(),
    };
    let directories = Directories {
        pins: arguments.pin_dir,
        state: arguments.state_dir,
        run: arguments.run_dir,
    };
    match arguments.command {
        Command::Dataplane(command) => run_dataplane_command(directories, command).await,
        Command::Doctor(arguments) => doctor::run(context, &directories, &arguments, docker).await,
        Command::Docker(command) => {
            docker.run(&mut context.terminal, command).await?;
            Ok(Outcome::Success)
        }
        Command::Cni(command) => cni::run(context, &socket, command),
        Command::Capture(arguments) => capture::run(context, &directories, &arguments).await,
        Command::Uninstall(options) => {
            uninstall::run(
                &mut context.terminal,
                directories,
                arguments.socket,
                &options,
                docker,
            )
            .await
        }
        Command::Completions { shell } => {
            print!("{}", pages::dynamic_completions("overlay", shell)?);
            Ok(Outcome::Success)
        }
        Command::Man { out } => {
            pages::write_man_pages([self::command(), agent_definition()], &out)?;
            Ok(Outcome::Success)
        }
        command => run_agent_command(context, command).await,
    }
}

/// Runs a command that needs only the agent's API, and warns if the agent has responded from outdated
/// cluster state.
async fn run_agent_command(mut context: Context, command: Command) -> Result<Outcome, CliError> {
    // These commands show the node's problems themselves, or fail on outdated state.
    let warns = !matches!(
        command,
        Command::Status(_) | Command::Web(_) | Command::Apply(_)
    );
    let result = dispatch_agent_command(&mut context, command).await;
    if let Some(reason) = context.client.stale_reason().filter(|_| warns) {
        context.terminal.eprint_line(format!(
            "warning: this result may be outdated, because {reason}; see `overlay status`"
        ))?;
    }
    result
}

async fn dispatch_agent_command(
    context: &mut Context,
    command: Command,
) -> Result<Outcome, CliError> {
    match command {
        Command::Init(arguments) => membership::init(context, arguments).await,
        Command::Join(arguments) => membership::join(context, arguments).await,
        Command::Leave(arguments) => membership::leave(context, &arguments).await,
        Command::Apply(arguments) => cluster_file::run(context, &arguments).await,
        Command::Network(command) => network::run(context, command).await,
        Command::Endpoint(command) => endpoint::run(context, command).await,
        Command::Route(command) => route::run(context, command).await,
        Command::Floating(command) => floating::run(context, command).await,
        Command::Service(command) => service::run(context, command).await,
        Command::Policy(command) => policy::run(context, command).await,
        Command::Address(command) => address::run(context, command).await,
        Command::Node(command) => node::run(context, command).await,
        Command::Token(command) => token::run(context, &command).await,
        Command::Status(arguments) if arguments.cluster => {
            cluster_status::run(context, arguments.format).await
        }
        Command::Status(arguments) => status::run(context, &arguments).await,
        Command::Web(arguments) => web::run(context, &arguments).await,
        Command::Top(arguments) => top::run(context, &arguments).await,
        Command::Flows(arguments) => flows::run(context, &arguments).await,
        Command::Peers(listing) => peers::run(context, &listing).await,
        Command::Ping(arguments) => ping::run(context, &arguments).await,
        Command::Trace(arguments) => trace::run(context, arguments).await,
        Command::ConnectivityTest(arguments) => connectivity_test::run(context, arguments).await,
        Command::SupportBundle(arguments) => support_bundle::run(context, &arguments).await,
        Command::Events(arguments) => cluster_events::run(context, &arguments).await,
        Command::Keys(command) => keys::run(context, &command).await,
        Command::Ca(command) => backup::ca(context, &command).await,
        Command::Unlock(arguments) => lock::unlock(context, &arguments).await,
        Command::UnlockKey(arguments) => lock::unlock_key(context, &arguments).await,
        Command::Autolock(arguments) => lock::autolock(context, &arguments).await,
        Command::ConfirmTime(arguments) => confirm_time::run(context, &arguments).await,
        Command::Backup(arguments) => backup::backup(context, &arguments).await,
        Command::Restore(arguments) => backup::restore(context, arguments).await,
        Command::Store(command) => store::run(context, &command).await,
        Command::Dataplane(_)
        | Command::Doctor(_)
        | Command::Docker(_)
        | Command::Cni(_)
        | Command::Capture(_)
        | Command::Uninstall(_)
        | Command::Completions { .. }
        | Command::Man { .. } => Err(CliError::Runtime(anyhow!(
            "internal error: this command is not handled by the agent"
        ))),
    }
}

async fn run_dataplane_command(
    directories: Directories,
    command: DataplaneCommand,
) -> Result<Outcome, CliError> {
    match command {
        DataplaneCommand::Apply(arguments) => dataplane::apply::run(directories, &arguments).await,
        DataplaneCommand::Watch(arguments) => dataplane::watch::run(directories, &arguments).await,
        DataplaneCommand::Events(arguments) => {
            dataplane::events::run(&directories, &arguments).await
        }
        DataplaneCommand::Log => dataplane::log::run(&directories).await,
        DataplaneCommand::Show(arguments) => dataplane::show::run(directories, &arguments).await,
        DataplaneCommand::Clear(arguments) => dataplane::clear::run(directories, &arguments).await,
        DataplaneCommand::Unload => {
            dataplane::clear::run(directories, &dataplane::clear::ASSUME_YES).await
        }
        DataplaneCommand::Keygen(arguments) => dataplane::keygen::run(&arguments),
        DataplaneCommand::Load(arguments) => dataplane::load::run(&directories, &arguments).await,
        DataplaneCommand::Verify(arguments) => dataplane::verify::run(&arguments),
    }
}

/// Opens the pinned BPF programs and maps. Fails if the data plane is not loaded.
fn open_pinned(directories: &Directories) -> Result<PinnedBpf, CliError> {
    PinnedBpf::open(&directories.pins)?.ok_or_else(|| {
        CliError::Runtime(anyhow!(
            "no BPF programs are pinned under {}: run `overlay dataplane apply` to load them",
            directories.pins.display()
        ))
    })
}

fn init_logging(verbose: u8) {
    let level = match verbose {
        0 => "warn",
        1 => "overlay_agent=info,warn",
        2 => "overlay_agent=debug,warn",
        _ => "trace",
    };
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(level));
    let output = fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal());
    tracing_subscriber::registry()
        .with(TargetFilter(filter))
        .with(EscapingLayer::new(output))
        .init();
}
