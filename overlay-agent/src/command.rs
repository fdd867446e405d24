//! Parses the `overlay-agent` command line and runs the selected subcommand.

use std::{path::PathBuf, process::ExitCode};

use clap::{CommandFactory as _, Parser, Subcommand};
use overlay_cli::pages;
use overlay_config::{Config, DEFAULT_PATH, reload_remedy};
use overlay_environment::{arguments, memory};
use overlay_handlers::{logging::Logging, restore_routes};
use overlay_kernel::modules::offload;

/// The daemon that runs the encrypted overlay network on each host.
#[derive(Debug, Parser)]
#[command(name = "overlay-agent", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the agent until SIGTERM or SIGINT. The data plane stays in the kernel after the agent
    /// exits
    ///
    /// SIGHUP reloads the configuration. Under systemd, the agent reports readiness (Type=notify)
    /// and sends watchdog keep-alives (WatchdogSec=).
    Run(ConfigFileArgs),
    /// Validate a configuration file and print the effective configuration
    CheckConfig(ConfigFileArgs),
    /// Load the kernel modules that speed up encrypted networks
    ///
    /// The modules are loaded only if ESP support is already in the kernel and the host does not
    /// forbid them. If a test shows that they are faulty, they are unloaded again. `run` does
    /// the same when it sets up the first encrypted network.
    Modules,
    /// Restore the routes that keep overlay traffic off the default route
    ///
    /// Run this at boot, before the network comes up. It needs no running agent and no unlock key.
    RestoreRoutes(ConfigFileArgs),
    /// Run one of the helper pods or probes of a Kubernetes installation
    #[command(subcommand)]
    Kubernetes(KubernetesCommand),
    /// Print a shell completion script
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
}

#[derive(Debug, Subcommand)]
enum KubernetesCommand {
    /// Give this pod's service account token to the agent on the same Node
    ManagerToken,
    /// Label this pod's Node as a manager if the cluster has no control-plane or manager Node
    Bootstrap,
    /// Start the pod that labels a manager if the cluster has no control-plane or manager Node
    RequestManager,
    /// Check that the pod network works on this Node, and print the cause and the remedy if not
    ///
    /// This is the readiness probe of the agent's pod. It waits while the agent is starting.
    Ready,
    /// Wait until the agent's container can stop without failing a readiness probe
    PreStop,
}

#[derive(Debug, clap::Args)]
struct ConfigFileArgs {
    /// Configuration file in TOML [default: /etc/overlay/overlay-agent.toml, if it exists]
    #[arg(long, value_name = "FILE", env = "OVERLAY_AGENT_CONFIG")]
    config: Option<PathBuf>,
}

impl ConfigFileArgs {
    fn load(&self) -> Result<Config, ExitCode> {
        let config = overlay_config::load(self.config.as_deref()).and_then(|config| {
            overlay_config::node_name(&config)?;
            Ok(config)
        });
        config.map_err(|error| {
            eprintln!("overlay-agent: {error}");
            ExitCode::from(EXIT_INVALID_INPUT)
        })
    }
}

/// Exit status for invalid arguments or an invalid configuration.
const EXIT_INVALID_INPUT: u8 = 2;
/// Exit status for a valid command that failed on this host.
const EXIT_HOST_FAILURE: u8 = 1;

/// Parses the arguments and runs the command. The exit status is 0 on success, 1 if the command
/// failed, and 2 if the input is invalid.
pub fn main() -> ExitCode {
    match arguments::parse::<Arguments>(definition()).command {
        Command::Run(file) => match file.load() {
            Ok(config) if config.kubernetes.enabled && !cfg!(feature = "kubernetes") => {
                report_missing_kubernetes_client()
            }
            Ok(config) => run(file.config, config),
            Err(status) => status,
        },
        Command::Modules => match tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
        {
            Ok(runtime) => {
                runtime.block_on(offload::prepare_present_families());
                ExitCode::SUCCESS
            }
            Err(error) => fail(format_args!("failed to start the async runtime: {error}")),
        },
        Command::RestoreRoutes(file) => {
            let errors = restore_routes::run(file.config.as_deref());
            for error in &errors {
                eprintln!("overlay-agent: {error}");
            }
            ExitCode::from(if errors.is_empty() {
                0
            } else {
                EXIT_HOST_FAILURE
            })
        }
        #[cfg(feature = "kubernetes")]
        Command::Kubernetes(command) => run_kubernetes_command(&command),
        #[cfg(not(feature = "kubernetes"))]
        Command::Kubernetes(_) => report_missing_kubernetes_client(),
        Command::Completions { shell } => {
            print!("{}", pages::static_completions(definition(), shell));
            ExitCode::SUCCESS
        }
        Command::CheckConfig(file) => match file.load() {
            Ok(config) => check_config(&config),
            Err(status) => status,
        },
    }
}

#[cfg(feature = "kubernetes")]
fn run_kubernetes_command(command: &KubernetesCommand) -> ExitCode {
    use overlay_kubernetes::{helper_pod, readiness_probe};

    let run_directory = overlay_storage::DEFAULT_RUN_DIR.as_ref();
    let describe = |error| format!("overlay-agent: {error:#}");
    let result = match command {
        KubernetesCommand::ManagerToken => helper_pod::run_manager_token().map_err(describe),
        KubernetesCommand::Bootstrap => helper_pod::run_bootstrap().map_err(describe),
        KubernetesCommand::RequestManager => helper_pod::run_request_manager().map_err(describe),
        KubernetesCommand::Ready => readiness_probe::probe(run_directory),
        KubernetesCommand::PreStop => {
            readiness_probe::wait_until_safe_to_stop(run_directory);
            Ok(())
        }
    };
    let Err(error) = result else {
        return ExitCode::SUCCESS;
    };
    eprintln!("{error}");
    ExitCode::from(EXIT_HOST_FAILURE)
}

fn report_missing_kubernetes_client() -> ExitCode {
    fail(
        "cannot use Kubernetes, because this binary was built without the Kubernetes client: build \
         it with the cargo feature `kubernetes`",
    )
}

fn fail(error: impl std::fmt::Display) -> ExitCode {
    eprintln!("overlay-agent: {error}");
    ExitCode::from(EXIT_HOST_FAILURE)
}

/// Runs the `overlay` command.
pub fn run_cli() -> ExitCode {
    overlay_cli::main(definition, &overlay_docker::commands::Commands)
}

/// Returns the clap definition of `overlay-agent`, for generating its manual page and completions.
pub fn definition() -> clap::Command {
    Arguments::command()
}

fn check_config(config: &Config) -> ExitCode {
    let faults = overlay_config::validate_for_host(config);
    if !faults.is_empty() {
        for fault in faults {
            eprintln!("overlay-agent: {fault}");
        }
        return ExitCode::from(EXIT_INVALID_INPUT);
    }
    for (setting, when) in config.join_only_settings() {
        eprintln!("overlay-agent: `{setting}`: {when}");
    }
    match effective_config(config) {
        Ok(text) => {
            print!("{text}");
            ExitCode::SUCCESS
        }
        Err(error) => fail(format_args!("cannot print the configuration: {error}")),
    }
}

/// Returns the output of `check-config`. It includes the initial size of each map that grows,
/// because scripts expect every size to be listed.
fn effective_config(config: &Config) -> Result<String, toml::ser::Error> {
    let mut shown = config.clone();
    shown.data_plane.map_sizes = config.data_plane.map_sizes.initial().into();
    toml::to_string(&shown)
}

fn run(path: Option<PathBuf>, config: Config) -> ExitCode {
    memory::configure_allocator();
    let logging = match Logging::start(&config.log) {
        Ok(logging) => logging,
        Err(error) => return fail(error),
    };
    if let Err(error) = overlay_environment::file_limit::raise() {
        tracing::warn!(%error, "failed to raise the limit of open files; a manager needs one for each node");
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => return fail(format_args!("failed to start the async runtime: {error}")),
    };
    let context = DaemonContext {
        path,
        config,
        logging,
    };
    match runtime.block_on(crate::daemon::run(context)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            fail(format_args!("{error:#}"))
        }
    }
}

/// The daemon's configuration and logging handle, which SIGHUP reloads.
#[derive(Debug)]
pub struct DaemonContext {
    path: Option<PathBuf>,
    config: Config,
    logging: Logging,
}

impl DaemonContext {
    /// Returns the configuration that is currently in effect.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Reloads the configuration file and applies the settings that can change at run time. Logs
    /// which settings were applied and which need a restart. An invalid file changes nothing.
    ///
    /// Returns whether any setting was applied.
    pub fn reload(&mut self) -> bool {
        let next = match overlay_config::load(self.path.as_deref()) {
            Ok(next) => next,
            Err(error) => {
                tracing::error!(
                    "failed to reload the configuration; keeping the current settings: {error}"
                );
                return false;
            }
        };
        let reloaded = self.config.reload(&next);
        for setting in &reloaded.ignored {
            tracing::warn!(
                "`{setting}` has changed in {}: {}",
                self.path().display(),
                reload_remedy(setting)
            );
        }
        for setting in &reloaded.applied {
            tracing::info!(
                "applied the new value of `{setting}` from {}",
                self.path().display()
            );
        }
        self.config = reloaded.config;
        self.logging.set_level(&self.config.log.level);
        !reloaded.applied.is_empty()
    }

    fn path(&self) -> &std::path::Path {
        self.path
            .as_deref()
            .unwrap_or(std::path::Path::new(DEFAULT_PATH))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn config_reload_applies_changes_and_ignores_invalid_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("agent.toml");
        let write = |text: &str| fs::write(&path, text).unwrap();
        write("");
        let (logging, _layer) = Logging::unattached();
        let mut context = DaemonContext {
            path: Some(path.clone()),
            config: overlay_config::load(Some(&path)).unwrap(),
            logging,
        };
        assert!(!context.reload());
        write("[log]\nlevel = \"debug\"\n[control]\nport = 9\n");
        assert!(context.reload());
        assert_eq!(context.config().log.level.to_string(), "debug");
        assert_eq!(context.config().control, Config::default().control);
        let before = context.config().clone();
        for broken in ["[log", "unknown = 1\n"] {
            write(broken);
            assert!(!context.reload());
            assert_eq!(*context.config(), before);
        }
        fs::remove_file(&path).unwrap();
        assert!(!context.reload());
        assert_eq!(*context.config(), before);
    }

    #[test]
    fn check_config_lists_the_sizes_of_maps_that_grow() {
        let mut config = Config::default();
        config.data_plane.map_sizes.sas = Some(64);
        let text = effective_config(&config).unwrap();
        let expected = "[data_plane.map_sizes]\nnetworks = 4096\nlocal_ports = 4096\n\
                        endpoints = 131072\naddresses = 262144\npeers = 16384\n\
                        memberships = 131072\nflood_lists = 131072\nsas = 64\nevents = 262144\n";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn cli_is_valid_and_help_shows_default_config_path() {
        definition().debug_assert();
        let mut definition = definition();
        let run = definition.find_subcommand_mut("run").unwrap();
        let help = run.render_long_help().to_string();
        assert!(help.contains(DEFAULT_PATH), "{help}");
    }
}
