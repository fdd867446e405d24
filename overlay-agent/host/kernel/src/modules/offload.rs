//! Loads the ESP offload modules, and decides whether GSO packets may use them. They are the only
//! modules used by the overlay that the kernel does not load on demand.

use std::{
    collections::BTreeSet,
    env,
    ffi::CString,
    process::Command,
    time::{Duration, Instant},
};

use overlay_dataplane::esp_offload::EspOffload;
use overlay_firewall::packet_copies::{self, CopySource};
use overlay_primitives::address::family::Family;
use overlay_subprocess::{Limits, RunError};
use parking_lot::Mutex;
use rustix::io::Errno;

use super::{Module, ModuleRole, built_in_modules, host_rules, is_loaded, is_modular, modprobe};
use crate::probes::offload_probe;

/// The probe's SA holds its module until the kernel has destroyed the probe's namespace.
const UNLOAD_TIMEOUT: Duration = Duration::from_secs(5);
const UNLOAD_INTERVAL: Duration = Duration::from_millis(100);

const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(30),
    stdout_bytes: 64 << 10,
};

/// The latest result of [`prepare`]. It describes the kernel, so it applies to the whole process.
static VERDICT: Mutex<Option<EspOffload>> = Mutex::new(None);

/// Returns the latest result of [`prepare`], or `None` if this process has not needed ESP yet.
pub fn verdict() -> Option<EspOffload> {
    *VERDICT.lock()
}

/// Like [`verdict`], but also considers whether the host copies packets, and returns the source of
/// those copies.
pub fn status() -> Option<(EspOffload, Option<CopySource>)> {
    Some(match (verdict()?, packet_copies::latest()) {
        (EspOffload::Enabled, source @ Some(_)) => (EspOffload::PacketsCopied, source),
        (verdict, _) => (verdict, None),
    })
}

/// Loads the offload modules for `families` if `may_load` is set, and tests them. ESP for these
/// families must already be in the kernel.
///
/// If the kernel is faulty, the modules that this call loaded are unloaded again, because they would
/// also break other software's tunnels in IPsec.
pub async fn prepare(families: &BTreeSet<Family>, may_load: bool) -> EspOffload {
    if let Some(known) = verdict().filter(|it| it.is_kernel_bug()) {
        return known;
    }
    let loaded = if may_load { load(families) } else { Vec::new() };
    let found = match families.contains(&Family::V4) {
        true => offload_probe::run().await,
        false => EspOffload::Ipv6Only,
    };
    if found.is_kernel_bug() {
        for module in &loaded {
            unload(module).await;
        }
    }
    *VERDICT.lock() = Some(found);
    found
}

/// Runs [`prepare`] for the families whose ESP module is in the kernel.
pub async fn prepare_present_families() {
    let mut families = BTreeSet::from([Family::V4, Family::V6]);
    families.retain(|family| Module::with_role(ModuleRole::Esp(*family)).is_in_kernel());
    prepare(&families, true).await;
}

/// Loads the ESP offload module for each of `families`, if the family's ESP module is already in
/// the kernel and the host forbids neither module.
///
/// modprobe therefore never loads ESP as a dependency, which would bypass a `blacklist` rule.
///
/// Returns the modules that this call loaded.
fn load(families: &BTreeSet<Family>) -> Vec<Module> {
    let mut loaded = Vec::new();
    if !is_modular() {
        return loaded;
    }
    let (rules, built_in) = (host_rules::read(), built_in_modules());
    let is_present = |module: &Module| is_loaded(module) || built_in.contains(module.name);
    for family in families {
        let [esp, offload] =
            [ModuleRole::Esp(*family), ModuleRole::Offload(*family)].map(Module::with_role);
        let is_forbidden = [esp, offload]
            .iter()
            .any(|it| it.forbidden_by(&rules).is_some());
        if is_forbidden || is_present(&offload) || !esp.is_in_kernel() {
            continue;
        }
        if let Some(mut command) = modprobe::command() {
            run(command.args(["--quiet", "--use-blacklist", offload.name]));
        }
        if !is_loaded(&offload) && runs_under_systemd() {
            // The agent's systemd unit is not allowed to load modules, so delegate to systemd's
            // `modprobe@` service.
            let unit = format!("modprobe@{}.service", offload.name);
            run(Command::new("systemctl").args(["--no-ask-password", "start", &unit]));
        }
        if is_loaded(&offload) {
            loaded.push(offload);
        }
    }
    loaded
}

fn runs_under_systemd() -> bool {
    env::var_os("INVOCATION_ID").is_some()
}

/// Unloads a module, unless an SA keeps using it. `modprobe --remove` is not suitable, because it
/// would also unload ESP itself.
async fn unload(module: &Module) {
    let Ok(name) = CString::new(module.name) else {
        return;
    };
    let started = Instant::now();
    while started.elapsed() < UNLOAD_TIMEOUT {
        match rustix::system::delete_module(&name, libc::O_NONBLOCK) {
            Err(Errno::WOULDBLOCK) => {}
            // systemd loaded the module for the agent, and has to unload it too.
            Err(Errno::PERM) if runs_under_systemd() && is_loaded(module) => {
                let options = ["--no-ask-password", "--collect", "--wait"];
                run(Command::new("systemd-run")
                    .args(options)
                    .args(["rmmod", module.name]));
            }
            _ => return,
        }
        tokio::time::sleep(UNLOAD_INTERVAL).await;
    }
}

/// Runs a command and only logs a failure. Encrypted networks work without offload, and
/// `overlay doctor` reports the missing module.
fn run(command: &mut Command) {
    let result = overlay_subprocess::run(command.env_remove("NOTIFY_SOCKET"), b"", LIMITS);
    let program = command.get_program().display();
    let arguments: Vec<_> = command.get_args().collect();
    match result {
        Ok(output) if output.status.success() => {}
        Ok(output) => tracing::debug!(?arguments, "{program} failed: {}", output.failure_reason()),
        Err(error @ (RunError::NotInstalled | RunError::Io(_))) => {
            tracing::debug!(?arguments, "{program} {error}");
        }
        Err(error) => tracing::warn!(?arguments, "{program} {error}"),
    }
}
