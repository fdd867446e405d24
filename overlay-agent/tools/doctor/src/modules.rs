//! Evaluates the doctor checks for kernel modules and IPsec support.

use overlay_dataplane::{esp_offload::EspOffload, underlay::ForbiddenModule};
use overlay_kernel::modules::{ModulePresence, ModuleStatus};

use super::{
    Check, Findings, Verdict,
    check::{failed_check, passed_check, problem_check, warning_check},
};

const MODULE_CHECK: &str = "module";
const IPSEC_CHECK: &str = "IPsec";
const OFFLOAD_CHECK: &str = "ESP offload";

pub(super) fn check_modules(findings: &Findings) -> Vec<Check> {
    let ipsec_fails = findings.ipsec_error.is_some();
    // If IPsec fails, the IPsec check lists the missing IPsec modules, so omit their individual
    // checks.
    let is_separate = |status: &&ModuleStatus| {
        let is_part = status.module.is_for_ipsec() || status.module.is_offload();
        let is_forbidden = status.forbidden.is_some();
        !ipsec_fails || !is_part || status.presence == ModulePresence::Loaded || is_forbidden
    };
    let modules = findings.modules.iter().filter(is_separate);
    let check = |status: &ModuleStatus| match &status.forbidden {
        Some(rule) => check_forbidden_module(findings, status, rule),
        None if status.module.is_offload() => check_offload_module(findings, status),
        None => check_allowed_module(status),
    };
    modules.map(check).collect()
}

fn check_forbidden_module(
    findings: &Findings,
    status: &ModuleStatus,
    rule: &ForbiddenModule,
) -> Check {
    if status.presence == ModulePresence::Loaded {
        return warning_check(
            MODULE_CHECK,
            format!("{rule}, but the module is already loaded, so the overlay can use it"),
            "the rule only prevents loading: reboot the host to unload the module, or remove the rule",
        );
    }
    let (verdict, effect) = match status.module {
        module if module.is_offload() => (Verdict::Warn, "encrypted networks are slower"),
        module if module.is_for_ipsec() => (
            ipsec_verdict(findings),
            "encrypted networks stay closed (their traffic is dropped)",
        ),
        _ => (Verdict::Fail, "every network needs this module"),
    };
    problem_check(
        verdict,
        MODULE_CHECK,
        format!("{rule}: {effect}"),
        "find out why the module is forbidden, update the kernel if it has a vulnerability, and then remove the rule",
    )
}

/// Returns the verdict for forbidden IPsec modules. Forbidding them is a failure only if the host
/// has an encrypted network.
const fn ipsec_verdict(findings: &Findings) -> Verdict {
    if findings.has_encrypted_network {
        Verdict::Fail
    } else {
        Verdict::Warn
    }
}

fn check_allowed_module(
    ModuleStatus {
        module, presence, ..
    }: &ModuleStatus,
) -> Check {
    let name = module.name;
    match presence {
        ModulePresence::Loaded => {
            passed_check(MODULE_CHECK, format!("{name} is loaded or built in"))
        }
        ModulePresence::Installed => passed_check(
            MODULE_CHECK,
            format!("{name} is installed and will be loaded when a network needs it"),
        ),
        ModulePresence::Missing => warning_check(
            MODULE_CHECK,
            format!(
                "{name} is not installed; it is needed for {}",
                module.purpose
            ),
            "install the modules of the running kernel",
        ),
    }
}

fn check_offload_module(findings: &Findings, status: &ModuleStatus) -> Check {
    let name = status.module.name;
    let is_faulty = findings.esp_offload.is_some_and(EspOffload::is_kernel_bug);
    match (is_faulty, status.presence) {
        (true, ModulePresence::Loaded) => warning_check(
            MODULE_CHECK,
            format!(
                "{name} is loaded and faulty: the overlay avoids the bug, but other software \
                 that sends tunnels through IPsec may be affected"
            ),
            format!(
                "update the kernel, or add `blacklist {name}` to a file in /etc/modprobe.d and \
                 reboot the host"
            ),
        ),
        (true, _) => passed_check(
            MODULE_CHECK,
            format!("{name} is intentionally not loaded, because it is faulty in this kernel"),
        ),
        (false, ModulePresence::Installed) if findings.has_encrypted_network => warning_check(
            MODULE_CHECK,
            format!(
                "{name} is not loaded: encrypted networks are slower without {}",
                status.module.purpose
            ),
            format!(
                "run `modprobe {name}` and then `overlay keys rotate`, because only new SAs use \
                 the module"
            ),
        ),
        (false, _) => check_allowed_module(status),
    }
}

/// Reports whether GSO packets reach ESP, and why.
pub(super) fn check_esp_offload(offload: EspOffload) -> Check {
    let remedy = match offload {
        EspOffload::RepeatsNonces => {
            "for faster bulk traffic, update to a kernel with commit 0aae2867aa60 (Linux 6.1.132 \
             or 6.12.21)"
        }
        EspOffload::DropsPackets => {
            "for faster bulk traffic, update to a kernel with commit fa90a3145c03 (Linux 6.12.121)"
        }
        EspOffload::ProbeFailed => {
            "find `failed to test ESP offload` in the agent's log, fix the cause, and restart \
             the agent"
        }
        _ => return passed_check(OFFLOAD_CHECK, offload.describe()),
    };
    warning_check(OFFLOAD_CHECK, offload.describe(), remedy)
}

pub(super) fn check_ipsec(findings: &Findings) -> Check {
    let absent = |presence: fn(ModulePresence) -> bool| {
        let modules = findings.modules.iter();
        modules.filter(move |it| it.module.is_for_ipsec() && presence(it.presence))
    };
    let forbidden =
        absent(|it| it != ModulePresence::Loaded).filter_map(|it| it.forbidden.as_ref());
    let forbidden: Vec<_> = forbidden.map(|it| it.name.as_str()).collect();
    if !forbidden.is_empty() {
        return problem_check(
            ipsec_verdict(findings),
            IPSEC_CHECK,
            format!(
                "not checked: the host forbids loading {}",
                forbidden.join(", ")
            ),
            "see the `module` checks for each rule and the file that contains it",
        );
    }
    let missing = absent(|it| it == ModulePresence::Missing).map(|it| it.module.name);
    let missing = missing.collect::<Vec<_>>().join(", ");
    let error = match &findings.ipsec_error {
        Some(error) => error.trim_end(),
        None if !findings.ipsec_skipped => {
            return passed_check(
                IPSEC_CHECK,
                "the kernel supports XFRM interfaces and SAs with rfc4106(gcm(aes)), ESN and \
                 BEET mode",
            );
        }
        None if missing.is_empty() => {
            return passed_check(
                IPSEC_CHECK,
                "not checked: the check would load the ESP modules, and this host has no \
                 encrypted network",
            );
        }
        None => "required kernel modules are not installed",
    };
    failed_check(
        IPSEC_CHECK,
        match missing.is_empty() {
            true => error.to_owned(),
            false => format!("{error} (missing: {missing})"),
        },
        "install the kernel's modules, or use a kernel with CONFIG_INET_ESP and \
         CONFIG_XFRM_INTERFACE; until then, encrypted networks stay closed (their traffic is \
         dropped)",
    )
}
