//! `ovl`: the network plugin for CNI runtimes and for netavark.
//!
//! The agent reads the calls. This program answers what needs no agent, and knows what to do while there is none.
#![forbid(unsafe_code)]

mod agent;

use std::{
    collections::BTreeMap,
    env,
    io::{self, Read as _},
    path::Path,
    process::ExitCode,
    time::Duration,
};

use serde_json::{Value, json};

const RELEASE: &str = env!("CARGO_PKG_VERSION");
const SOCKET: &str = "/run/overlay/agent.sock";
const NEWEST: &str = "1.1.0";
const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", NEWEST];
/// How long a container waits for an agent that is late after a boot.
const PATIENCE: Duration = Duration::from_secs(60);
/// Bytes of a call.
const MAX_INPUT: u64 = 1 << 20;

/// Error codes of CNI.
#[derive(Debug, Clone, Copy)]
enum Code {
    Version = 1,
    Environment = 4,
    Undecodable = 6,
    Configuration = 7,
    TryAgainLater = 11,
    NotAvailable = 50,
    Refused = 100,
}

struct Failure(Code, String);

struct Call {
    arguments: Vec<String>,
    environment: BTreeMap<String, String>,
    input: Value,
}

fn main() -> ExitCode {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    let variables = env::vars_os().map(|(name, value)| (text(name), text(value)));
    let mut call = Call {
        arguments: env::args_os().skip(1).map(text).collect(),
        environment: variables
            .filter(|(name, _)| name.starts_with("CNI_"))
            .collect(),
        input: Value::Null,
    };
    let (verb, command) = (
        call.arguments.first().cloned(),
        call.environment.get("CNI_COMMAND").cloned(),
    );
    let answer = match (verb.as_deref(), command) {
        (Some("info"), _) => Ok(json!({"version": RELEASE, "api_version": "1.0.0"})),
        (Some(verb @ ("create" | "setup" | "teardown")), _) => call.netavark(verb),
        (None, Some(command)) => call.cni(&command),
        (verb, _) => {
            eprintln!(
                "ovl {RELEASE}: this network plugin is run by podman and containerd; install it \
                 for them with `overlay cni install`"
            );
            return ExitCode::from(if matches!(verb, None | Some("--help" | "--version")) {
                0
            } else {
                2
            });
        }
    };
    match &answer {
        Ok(Value::Null) => {}
        Ok(output) => println!("{output}"),
        Err(Failure(_, message)) if verb.is_some() => println!("{}", json!({"error": message})),
        Err(Failure(code, message)) => println!(
            "{}",
            json!({"cniVersion": call.version(), "code": *code as u8, "msg": message})
        ),
    }
    ExitCode::from(u8::from(answer.is_err()))
}

impl Call {
    fn read(&mut self) -> Result<(), Failure> {
        let input = serde_json::from_reader(io::stdin().lock().take(MAX_INPUT)).map(Value::Object);
        self.input = input.map_err(|error| {
            Failure(
                Code::Undecodable,
                format!(
                    "the input is not a valid JSON object of at most {MAX_INPUT} bytes: {error}"
                ),
            )
        })?;
        Ok(())
    }

    fn version(&self) -> &str {
        self.input["cniVersion"].as_str().unwrap_or(NEWEST)
    }

    fn cni(&mut self, command: &str) -> Result<Value, Failure> {
        let read = self.read();
        let needed: &[&str] = match command {
            "VERSION" => {
                return Ok(json!({"cniVersion": self.version(), "supportedVersions": VERSIONS}));
            }
            "ADD" | "CHECK" => &["CNI_CONTAINERID", "CNI_IFNAME", "CNI_NETNS"],
            "DEL" => &["CNI_CONTAINERID", "CNI_IFNAME"],
            "GC" | "STATUS" => &[],
            _ => {
                return Err(Failure(
                    Code::Environment,
                    format!("unknown CNI_COMMAND {command:?}"),
                ));
            }
        };
        read?;
        if let Some(name) = needed
            .iter()
            .find(|name| self.environment.get(**name).is_none_or(String::is_empty))
        {
            return Err(Failure(
                Code::Environment,
                format!("the environment variable {name} is missing"),
            ));
        }
        if !VERSIONS.contains(&self.version()) {
            return Err(Failure(
                Code::Version,
                format!(
                    "cniVersion {:?} is not supported; the supported versions are {}",
                    self.version(),
                    VERSIONS.join(", ")
                ),
            ));
        }
        let socket = socket(&self.input);
        match command {
            "ADD" => agent::ask(socket, &self.body(), PATIENCE),
            "DEL" => Ok(self.detach(socket)),
            "STATUS" => agent::ask(socket, &self.body(), Duration::ZERO)
                .map_err(|Failure(_, why)| Failure(Code::NotAvailable, why)),
            _ => agent::ask(socket, &self.body(), Duration::ZERO),
        }
    }

    fn netavark(&mut self, verb: &str) -> Result<Value, Failure> {
        self.read()?;
        let socket = socket(&self.input["network"]["options"]);
        match verb {
            "setup" => agent::ask(socket, &self.body(), PATIENCE),
            "teardown" => Ok(self.detach(socket)),
            _ => create(self.input.take()),
        }
    }

    /// Always succeeds, or the container could not be removed.
    fn detach(&self, socket: &Path) -> Value {
        if agent::ask(socket, &self.body(), Duration::ZERO).is_err() {
            // At the latest the endpoint ends with its network namespace.
            let _left = agent::leave(socket, &self.body());
        }
        Value::Null
    }

    fn body(&self) -> Value {
        json!({"arguments": self.arguments, "environment": self.environment, "input": self.input.to_string()})
    }
}

fn socket(options: &Value) -> &Path {
    Path::new(options["socket"].as_str().unwrap_or(SOCKET))
}

/// `podman network create`: addresses and names are the cluster's.
fn create(mut network: Value) -> Result<Value, Failure> {
    let mut options = network["options"]
        .as_object()
        .into_iter()
        .flat_map(|all| all.keys());
    if options.any(|name| name != "network" && name != "socket")
        || network["subnets"].get(0).is_some()
        || network["internal"] == true
    {
        let why = "a podman network can only refer to an existing overlay network (`--opt \
             network=NAME`): set subnets and other options with `overlay network create`";
        return Err(Failure(Code::Configuration, why.into()));
    }
    network["ipam_options"] = json!({"driver": "none"});
    network["dns_enabled"] = json!(false);
    Ok(network)
}
