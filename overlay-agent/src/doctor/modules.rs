//! The checks of kernel modules and of IPsec.

use overlay_core::dataplane::underlay::ForbiddenModule;

use super::{
    Check, Findings, Verdict,
    check::{bad, ok},
};
use crate::kernel::modules::{ModuleStatus, Presence, offload::is_slow_with_offload};

const MODULE: &str = "module";
const IPSEC: &str = "IPsec";

pub(super) fn modules(found: &Findings) -> Vec<Check> {
    let ipsec_fails = found.ipsec_error.is_some();
    // The IPsec check reports its missing modules together.
    let is_separate = |status: &&ModuleStatus| {
        let is_part = status.module.is_for_ipsec() || status.module.is_offload();
        let is_named = status.forbidden.is_some();
        !ipsec_fails || !is_part || status.presence == Presence::Loaded || is_named
    };
    let modules = found.modules.iter().filter(is_separate);
    let check = |status: &ModuleStatus| match &status.forbidden {
        Some(rule) => forbidden(found, status, rule),
        None if status.module.is_offload() => offload(found, status),
        None => allowed(status),
    };
    modules.map(check).collect()
}

fn forbidden(found: &Findings, status: &ModuleStatus, rule: &ForbiddenModule) -> Check {
    if status.presence == Presence::Loaded {
        return bad(
            Verdict::Warn,
            MODULE,
            format!("{rule}, but the module is already loaded, so the overlay can use it"),
            "the rule only prevents loading: reboot the host to unload the module, or remove the rule",
        );
    }
    let (verdict, effect) = match status.module {
        module if module.is_offload() => (Verdict::Warn, "encrypted networks are slower"),
        module if module.is_for_ipsec() => (
            ipsec_verdict(found),
            "encrypted networks stay closed (their traffic is dropped)",
        ),
        _ => (Verdict::Fail, "every network needs this module"),
    };
    bad(
        verdict,
        MODULE,
        format!("{rule}: {effect}"),
        "find out why the module is forbidden, update the kernel if it has a vulnerability, and then remove the rule",
    )
}

/// A host that forbids IPsec on purpose is healthy as long as it has no encrypted network.
const fn ipsec_verdict(found: &Findings) -> Verdict {
    if found.encrypted {
        Verdict::Fail
    } else {
        Verdict::Warn
    }
}

fn allowed(
    ModuleStatus {
        module, presence, ..
    }: &ModuleStatus,
) -> Check {
    let name = module.name;
    match presence {
        Presence::Loaded => ok(MODULE, format!("{name} is loaded or built in")),
        Presence::Installed => ok(
            MODULE,
            format!("{name} is installed and will be loaded when a network needs it"),
        ),
        Presence::Missing => bad(
            Verdict::Warn,
            MODULE,
            format!(
                "{name} is not installed; it is needed for {}",
                module.purpose
            ),
            "install the modules of the running kernel",
        ),
    }
}

fn offload(found: &Findings, status: &ModuleStatus) -> Check {
    let (name, release) = (status.module.name, &found.release);
    match (is_slow_with_offload(release), status.presence) {
        (true, Presence::Loaded) => bad(
            Verdict::Warn,
            MODULE,
            format!(
                "{name} limits encrypted TCP to a few Mbit/s on Linux {release} because of a \
                 kernel bug"
            ),
            "upgrade to Linux 6.12.121 or later. Until then, reboot the host: on this kernel the \
             agent does not load the module, and unloads it if no SA uses it",
        ),
        (true, _) => ok(
            MODULE,
            format!(
                "{name} is intentionally not loaded: on Linux {release} it would slow down \
                 encrypted TCP"
            ),
        ),
        (false, Presence::Installed) if found.encrypted => bad(
            Verdict::Warn,
            MODULE,
            format!(
                "{name} is not loaded: encrypted networks are slower without {}",
                status.module.purpose
            ),
            format!(
                "run `modprobe {name}` and then `overlay keys rotate`, because only new SAs use \
                 the module"
            ),
        ),
        (false, _) => allowed(status),
    }
}

pub(super) fn ipsec(found: &Findings) -> Check {
    let absent = |presence: fn(Presence) -> bool| {
        let modules = found.modules.iter();
        modules.filter(move |it| it.module.is_for_ipsec() && presence(it.presence))
    };
    let forbidden = absent(|it| it != Presence::Loaded).filter_map(|it| it.forbidden.as_ref());
    let forbidden: Vec<_> = forbidden.map(|it| it.name.as_str()).collect();
    if !forbidden.is_empty() {
        return bad(
            ipsec_verdict(found),
            IPSEC,
            format!(
                "not checked: the host forbids loading {}",
                forbidden.join(", ")
            ),
            "see the `module` checks for each rule and the file that contains it",
        );
    }
    let missing = absent(|it| it == Presence::Missing).map(|it| it.module.name);
    let missing = missing.collect::<Vec<_>>().join(", ");
    let error = match &found.ipsec_error {
        Some(error) => error.trim_end(),
        None if !found.ipsec_skipped => {
            return ok(
                IPSEC,
                "the kernel supports XFRM interfaces and SAs with rfc4106(gcm(aes)), ESN and \
                 BEET mode",
            );
        }
        None if missing.is_empty() => {
            return ok(
                IPSEC,
                "not checked: the check would load the ESP modules, and this host has no \
                 encrypted network",
            );
        }
        None => "required kernel modules are not installed",
    };
    bad(
        Verdict::Fail,
        IPSEC,
        match missing.is_empty() {
            true => error.to_owned(),
            false => format!("{error} (missing: {missing})"),
        },
        "install the kernel's modules, or use a kernel with CONFIG_INET_ESP and \
         CONFIG_XFRM_INTERFACE; until then, encrypted networks stay closed (their traffic is \
         dropped)",
    )
}
