//! `ovl`: the network plugin for CNI runtimes and for netavark.
//!
//! Most requests are forwarded to the agent, which interprets them. The plugin itself handles only
//! the requests that need no agent, and the case that the agent is unavailable. Under the name
//! `loopback`, the binary acts as [the standard plugin of that name](loopback).
#![forbid(unsafe_code)]

mod agent;
mod bandwidth;
mod chain;
mod files;
mod loopback;
mod nerdctl;
mod podman;
mod podman_arguments;

use std::{
    collections::BTreeMap,
    env,
    io::{self, Read as _},
    path::Path,
    process::ExitCode,
    time::Duration,
};

use serde_json::{Value, json};

use crate::{bandwidth::Delegate, chain::Chain};

const PLUGIN_VERSION: &str = env!("CARGO_PKG_VERSION");
const DEFAULT_SOCKET: &str = "/run/overlay/agent.sock";
const LATEST_CNI_VERSION: &str = "1.1.0";
const SUPPORTED_CNI_VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", LATEST_CNI_VERSION];
/// How long a starting container waits for the agent, which may start later than the runtime after
/// a boot.
const AGENT_STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of the JSON request on standard input. It suffices for one mapping per TCP and UDP
/// port.
const MAX_INPUT_BYTES: u64 = 12 << 20;

/// The key under which the plugin and the agent pass warnings to each other.
const WARNINGS_KEY: &str = "ovl/warnings";
/// The options of a Podman network.
const NETWORK_OPTIONS: [&str; 3] = ["network", "dns", "socket"];

/// Error codes of the CNI specification. Codes from 100 up are plugin-specific.
#[derive(Debug, Clone, Copy)]
enum CniErrorCode {
    IncompatibleVersion = 1,
    InvalidEnvironment = 4,
    DecodingFailure = 6,
    InvalidConfig = 7,
    TryAgainLater = 11,
    NotAvailable = 50,
    Rejected = 100,
}

struct PluginError(CniErrorCode, String);

struct Invocation {
    arguments: Vec<String>,
    environment: BTreeMap<String, String>,
    input: Value,
}

fn main() -> ExitCode {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    let variables = env::vars_os().map(|(name, value)| (text(name), text(value)));
    let mut call = Invocation {
        arguments: env::args_os().skip(1).map(text).collect(),
        environment: variables
            .filter(|(name, _)| name.starts_with("CNI_"))
            .collect(),
        input: Value::Null,
    };
    let (subcommand, command) = (
        call.arguments.first().cloned(),
        call.environment.get("CNI_COMMAND").cloned(),
    );
    let result = match (subcommand.as_deref(), command) {
        (_, None) if loopback::is_invoked() => {
            eprintln!("{}, version {PLUGIN_VERSION}", loopback::DESCRIPTION);
            return ExitCode::SUCCESS;
        }
        (Some("info"), _) => Ok(json!({"version": PLUGIN_VERSION, "api_version": "1.0.0"})),
        (Some(subcommand @ ("create" | "setup" | "teardown" | podman::REPORT_COMMAND)), _) => {
            call.run_netavark(subcommand)
        }
        (None, Some(command)) => call.run_cni(&command),
        (subcommand, _) => {
            eprintln!(
                "ovl {PLUGIN_VERSION}: this network plugin is run by podman and containerd; install it \
                 for them with `overlay cni install`"
            );
            return ExitCode::from(
                if matches!(subcommand, None | Some("--help" | "--version")) {
                    0
                } else {
                    2
                },
            );
        }
    };
    match &result {
        Ok(Value::Null) => {}
        Ok(output) => println!("{output}"),
        Err(PluginError(_, message)) if subcommand.is_some() => {
            println!("{}", json!({"error": message}))
        }
        Err(PluginError(code, message)) => println!(
            "{}",
            json!({"cniVersion": call.cni_version(), "code": *code as u8, "msg": message})
        ),
    }
    ExitCode::from(u8::from(result.is_err()))
}

impl Invocation {
    fn read_input(&mut self) -> Result<(), PluginError> {
        let input =
            serde_json::from_reader(io::stdin().lock().take(MAX_INPUT_BYTES)).map(Value::Object);
        self.input = input.map_err(|error| {
            PluginError(
                CniErrorCode::DecodingFailure,
                format!(
                    "the input is not a valid JSON object of at most {MAX_INPUT_BYTES} bytes: {error}"
                ),
            )
        })?;
        Ok(())
    }

    fn cni_version(&self) -> &str {
        self.input["cniVersion"]
            .as_str()
            .unwrap_or(LATEST_CNI_VERSION)
    }

    fn run_cni(&mut self, command: &str) -> Result<Value, PluginError> {
        let read = self.read_input();
        let versions = match loopback::is_invoked() {
            true => loopback::supported_versions(),
            false => SUPPORTED_CNI_VERSIONS.to_vec(),
        };
        let required: &[&str] = match command {
            "VERSION" => {
                return Ok(
                    json!({"cniVersion": self.cni_version(), "supportedVersions": versions}),
                );
            }
            "ADD" | "CHECK" => &["CNI_CONTAINERID", "CNI_IFNAME", "CNI_NETNS"],
            "DEL" => &["CNI_CONTAINERID", "CNI_IFNAME"],
            "GC" | "STATUS" => &[],
            _ => {
                return Err(PluginError(
                    CniErrorCode::InvalidEnvironment,
                    format!("unknown CNI_COMMAND {command:?}"),
                ));
            }
        };
        read?;
        if let Some(name) = required
            .iter()
            .find(|name| self.environment.get(**name).is_none_or(String::is_empty))
        {
            return Err(PluginError(
                CniErrorCode::InvalidEnvironment,
                format!("the environment variable {name} is missing"),
            ));
        }
        if !versions.contains(&self.cni_version()) {
            return Err(PluginError(
                CniErrorCode::IncompatibleVersion,
                format!(
                    "cniVersion {:?} is not supported; the supported versions are {}",
                    self.cni_version(),
                    versions.join(", ")
                ),
            ));
        }
        if loopback::is_invoked() {
            let netns = self.environment.get("CNI_NETNS").map_or("", String::as_str);
            return loopback::run(command, netns, self.cni_version(), &self.input);
        }
        let socket = &socket_path(&self.input).to_owned();
        let delegate = Delegate::new(&self.input);
        match command {
            "ADD" => self.add(socket, delegate),
            "DEL" => {
                let _ignored = delegate.map(|it| it.run("DEL", &Value::Null));
                Ok(self.detach(socket))
            }
            "CHECK" => {
                let output = agent::send_with_retry(socket, &self.request_body(), Duration::ZERO)?;
                delegate.map_or(Ok(()), |it| it.run("CHECK", &self.input["prevResult"]))?;
                Ok(output)
            }
            "STATUS" => agent::send_with_retry(socket, &self.request_body(), Duration::ZERO)
                .map_err(|PluginError(_, message)| {
                    PluginError(CniErrorCode::NotAvailable, message)
                }),
            _ => agent::send_with_retry(socket, &self.request_body(), Duration::ZERO),
        }
    }

    /// Handles a CNI `ADD`. Adds the facts that the agent cannot find out itself to the input.
    fn add(&mut self, socket: &Path, delegate: Option<Delegate>) -> Result<Value, PluginError> {
        let chain = Chain::find(&self.input);
        let is_served = delegate.is_some() || chain.entry(bandwidth::PLUGIN).is_some();
        if !is_served && bandwidth::requested_limits(&self.input).is_some() {
            self.input["runtimeConfig"][bandwidth::PLUGIN] = Value::Null;
            self.input[WARNINGS_KEY] = json!([
                "a bandwidth limit is ignored, because the CNI plugin bandwidth is missing: \
                 install the standard CNI plugins"
            ]);
        }
        self.input[chain::AGENT_KEY] = chain.describe(&self.input);
        let variable = |name: &str| self.environment.get(name).map_or("", String::as_str);
        if variable("CNI_ARGS").contains(nerdctl::HOSTNAME_ARGUMENT) {
            let name = nerdctl::container_name(variable("CNI_CONTAINERID"));
            self.input[nerdctl::AGENT_KEY] = json!(name);
        }
        let result = self.attach(socket)?;
        if let Some(delegate) = delegate {
            // A repeated `ADD` would otherwise find the ifb device of the previous one.
            let _absent = delegate.run("DEL", &Value::Null);
            if let Err(error) = delegate.run("ADD", &result) {
                let _ignored = delegate.run("DEL", &Value::Null);
                self.environment.insert("CNI_COMMAND".into(), "DEL".into());
                self.detach(socket);
                return Err(error);
            }
        }
        Ok(result)
    }

    /// Attaches the container, and prints the agent's warnings to standard error.
    fn attach(&self, socket: &Path) -> Result<Value, PluginError> {
        let mut output =
            agent::send_with_retry(socket, &self.request_body(), AGENT_STARTUP_TIMEOUT)?;
        let warnings = output
            .as_object_mut()
            .and_then(|it| it.remove(WARNINGS_KEY));
        for warning in warnings.iter().filter_map(Value::as_array).flatten() {
            eprintln!("ovl: warning: {}", warning.as_str().unwrap_or_default());
        }
        Ok(output)
    }

    fn run_netavark(&mut self, subcommand: &str) -> Result<Value, PluginError> {
        self.read_input()?;
        let socket = &socket_path(&self.input["network"]["options"]).to_owned();
        match subcommand {
            "setup" => {
                let inspect = podman::command_to_inspect();
                self.input[podman::PENDING_KEY] = json!(inspect.is_some());
                let output = self.attach(socket)?;
                if let Some(Err(error)) = inspect.map(|it| podman::start_report(&it, &self.input)) {
                    eprintln!("ovl: warning: cannot look up the container's DNS servers: {error}");
                }
                Ok(output)
            }
            podman::REPORT_COMMAND => {
                let container = self.input["container_id"].as_str().unwrap_or_default();
                match podman::inspect_servers(&self.arguments[1..], container) {
                    Ok(servers) => self.input[podman::SERVERS_KEY] = servers,
                    Err(reason) => self.input[WARNINGS_KEY] = json!([reason]),
                }
                agent::send_with_retry(socket, &self.request_body(), AGENT_STARTUP_TIMEOUT)
            }
            "teardown" => Ok(self.detach(socket)),
            _ => create_network(self.input.take()),
        }
    }

    /// Detaches the container, or spools the request if that fails. Never returns an error, because
    /// the runtime could then not remove the container.
    fn detach(&self, socket: &Path) -> Value {
        if agent::send_with_retry(socket, &self.request_body(), Duration::ZERO).is_err() {
            // Even if spooling fails, the endpoint is removed when its network namespace is
            // deleted.
            let _ignored = agent::spool(socket, &self.request_body());
        }
        Value::Null
    }

    fn request_body(&self) -> Value {
        json!({"arguments": self.arguments, "environment": self.environment, "input": self.input.to_string()})
    }
}

fn socket_path(options: &Value) -> &Path {
    Path::new(options["socket"].as_str().unwrap_or(DEFAULT_SOCKET))
}

/// Handles `podman network create`. Disables Podman's own IPAM and DNS, because the cluster assigns
/// addresses and resolves names.
fn create_network(mut network: Value) -> Result<Value, PluginError> {
    let mut options = network["options"]
        .as_object()
        .into_iter()
        .flat_map(|all| all.keys());
    if let Some(name) = options.find(|name| !NETWORK_OPTIONS.contains(&name.as_str())) {
        let message = format!(
            "the option {name:?} is unknown: use `--opt network=NAME` to refer to an existing \
             overlay network, and set other options with `overlay network create`"
        );
        return Err(PluginError(CniErrorCode::InvalidConfig, message));
    }
    if network["subnets"].get(0).is_some() || network["internal"] == true {
        let message = "a podman network can only refer to an existing overlay network (`--opt \
             network=NAME`): set subnets and other options with `overlay network create`";
        return Err(PluginError(CniErrorCode::InvalidConfig, message.into()));
    }
    // Podman rejects DNS servers on a network whose DNS is disabled, so store them as an option.
    let servers = network["network_dns_servers"].take();
    let servers = servers.as_array().into_iter().flatten();
    let servers: Vec<_> = servers.filter_map(Value::as_str).collect();
    if !servers.is_empty() {
        let mut options = network["options"].as_object().cloned().unwrap_or_default();
        options.insert("dns".into(), servers.join(",").into());
        network["options"] = options.into();
    }
    network["ipam_options"] = json!({"driver": "none"});
    network["dns_enabled"] = json!(false);
    Ok(network)
}
