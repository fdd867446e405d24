//! Serves the capability `bandwidth`, which carries Kubernetes' bandwidth annotations, by running
//! the standard plugin of that name. Containers without a limit do not depend on that plugin.

use std::{path::PathBuf, process::Command, time::Duration};

use overlay_subprocess::Limits;
use serde_json::{Value, json};

use crate::{
    CniErrorCode, LATEST_CNI_VERSION, PluginError,
    chain::{Chain, find_plugin},
};

pub const PLUGIN: &str = "bandwidth";
const DIRECTIONS: [&str; 2] = ["ingress", "egress"];

const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(30),
    stdout_bytes: 1 << 20,
};

/// Runtimes send a burst of at least this many bits to mean "unspecified". Taken literally, it
/// would let a container exceed its rate for hundreds of megabytes.
const UNSPECIFIED_BURST: u64 = (1 << 31) - 1;
/// The default burst is this fraction of one second's traffic.
const BURSTS_PER_SECOND: u64 = 10;
/// The smallest default burst in bits. It must hold a jumbo frame.
const MIN_BURST: u64 = 128_000;

/// Returns the limits that the runtime requests from `ovl`, if it limits either direction.
pub fn requested_limits(configuration: &Value) -> Option<&Value> {
    let limits = &configuration["runtimeConfig"][PLUGIN];
    (DIRECTIONS.iter().any(|it| rate(limits, it) > 0)).then_some(limits)
}

/// Returns the rate of one direction in bits per second, or 0 if it is unlimited.
pub fn rate(limits: &Value, direction: &str) -> u64 {
    number(limits, &format!("{direction}Rate"))
}

/// Reads a field regardless of its case, because containerd capitalizes the names.
fn number(limits: &Value, name: &str) -> u64 {
    let mut fields = limits.as_object().into_iter().flatten();
    let found = fields.find(|(key, _)| key.eq_ignore_ascii_case(name));
    found.and_then(|(_, value)| value.as_u64()).unwrap_or(0)
}

/// The standard plugin, with its configuration for one container.
pub struct Delegate {
    program: PathBuf,
    configuration: Value,
}

impl Delegate {
    /// Returns `None` if no limit is requested, if the runtime runs the plugin itself, or if the
    /// plugin is not installed.
    pub fn new(own: &Value) -> Option<Self> {
        let limits = requested_limits(own)?;
        if Chain::find(own).entry(PLUGIN).is_some() {
            return None;
        }
        // Older releases of the plugin, such as Debian 12's, do not support the latest version.
        let version = own["cniVersion"].as_str();
        let version = version
            .filter(|it| *it != LATEST_CNI_VERSION)
            .unwrap_or("1.0.0");
        let mut configuration = json!({"cniVersion": version, "name": own["name"], "type": PLUGIN});
        for direction in DIRECTIONS {
            let (rate, burst_key) = (rate(limits, direction), format!("{direction}Burst"));
            let burst = match number(limits, &burst_key) {
                _ if rate == 0 => 0,
                burst @ 1..UNSPECIFIED_BURST => burst,
                _ => (rate / BURSTS_PER_SECOND).clamp(MIN_BURST, UNSPECIFIED_BURST),
            };
            configuration[format!("{direction}Rate")] = json!(rate);
            configuration[burst_key] = json!(burst);
        }
        let program = find_plugin(PLUGIN)?;
        Some(Self {
            program,
            configuration,
        })
    }

    /// Runs one CNI command. `result` is the result of `ovl`, or null for `DEL`.
    pub fn run(&self, command: &str, result: &Value) -> Result<(), PluginError> {
        let mut input = self.configuration.clone();
        if result.is_object() {
            input["prevResult"] = result.clone();
            input["prevResult"]["cniVersion"] = input["cniVersion"].clone();
        }
        let mut plugin = Command::new(&self.program);
        plugin.env("CNI_COMMAND", command);
        let program = self.program.display();
        let message = match overlay_subprocess::run(
            &mut plugin,
            input.to_string().as_bytes(),
            LIMITS,
        ) {
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => {
                let error: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
                let reason = error["msg"].as_str().filter(|it| !it.is_empty());
                let reason = reason.map_or_else(|| output.failure_reason(), str::to_owned);
                format!(
                    "{program} failed to limit the container's bandwidth ({reason}): check that \
                     the kernel has the modules sch_tbf, ifb, cls_u32 and act_mirred, or remove \
                     the limit"
                )
            }
            Err(error) => format!(
                "cannot limit the container's bandwidth, because {program} {error}: reinstall the \
                 standard CNI plugins, or remove the limit"
            ),
        };
        Err(PluginError(CniErrorCode::Rejected, message))
    }
}
