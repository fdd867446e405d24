//! Loads the ESP offload modules, the only modules used by the overlay that the kernel does not
//! load on demand.

use std::{collections::BTreeSet, env, process::Command, time::Duration};

use overlay_core::address::family::Family;
use overlay_process::{Limits, RunError};

use super::{
    MODULES, Module, ModuleRole, built_in_modules, host_rules, is_loaded, is_modular,
    kernel_release, modprobe,
};

const LIMITS: Limits = Limits {
    timeout: Duration::from_secs(30),
    stdout_bytes: 64 << 10,
};

/// Loads the ESP offload module for each of `families`, if the family's ESP module is already in
/// the kernel and the host forbids neither module.
///
/// modprobe therefore never loads ESP as a dependency, which would bypass a `blacklist` rule.
pub fn load(families: &BTreeSet<Family>) {
    if !is_modular() || is_slow_with_offload(&kernel_release()) {
        return;
    }
    let (rules, built_in) = (host_rules::read(), built_in_modules());
    let is_present = |module: &Module| is_loaded(module) || built_in.contains(module.name);
    for family in families {
        let [esp, offload] =
            [ModuleRole::Esp(*family), ModuleRole::Offload(*family)].map(Module::with_role);
        let is_forbidden = [esp, offload]
            .iter()
            .any(|it| it.forbidding_rule(&rules).is_some());
        if is_forbidden || is_present(&offload) || !esp.is_in_kernel() {
            continue;
        }
        run_modprobe("--use-blacklist", &offload);
        // The agent's systemd unit is not allowed to load modules, so delegate to systemd's
        // `modprobe@` service.
        if !is_loaded(&offload) && env::var_os("INVOCATION_ID").is_some() {
            let unit = format!("modprobe@{}.service", offload.name);
            run(Command::new("systemctl").args(["--no-ask-password", "start", &unit]));
        }
    }
}

/// Unloads the ESP offload modules if this kernel has the offload slowdown (see
/// [`is_slow_with_offload`]). Unloading fails while an SA uses the module.
pub fn unload_if_slow() {
    if !is_slow_with_offload(&kernel_release()) {
        return;
    }
    for module in MODULES.iter().filter(|it| it.is_offload() && is_loaded(it)) {
        run_modprobe("--remove", module);
    }
}

fn run_modprobe(option: &str, module: &Module) {
    if let Some(mut command) = modprobe::command() {
        run(command.args(["--quiet", option, module.name]));
    }
}

/// Runs a command and only logs a failure. Encrypted networks work without offload, and
/// `overlay doctor` reports the missing module.
fn run(command: &mut Command) {
    let result = overlay_process::run(command.env_remove("NOTIFY_SOCKET"), b"", LIMITS);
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

/// Returns whether this kernel release has the bug that slows TCP in VXLAN in ESP to a few Mbit/s
/// when ESP offload is loaded. Linux 6.12.121 fixed it ("xfrm: Don't clobber inner headers when
/// already set").
pub fn is_slow_with_offload(release: &str) -> bool {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit());
    let mut number = || numbers.next()?.parse::<u32>().ok();
    matches!(
        (number(), number(), number()),
        (Some(6), Some(12), Some(115..121))
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernels_that_are_slow_with_offload_are_detected_by_version() {
        for slow in ["6.12.115+deb13-amd64", "6.12.118", "6.12.120-1"] {
            assert!(is_slow_with_offload(slow), "{slow}");
        }
        for unaffected in [
            "6.12.113+deb13-amd64",
            "6.12.121+deb13-cloud-amd64",
            "6.1.0-118-amd64",
            "6.12",
            "7.2.116",
            "",
        ] {
            assert!(!is_slow_with_offload(unaffected), "{unaffected}");
        }
    }
}
