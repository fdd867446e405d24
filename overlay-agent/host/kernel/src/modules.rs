//! The kernel modules that the overlay uses, and whether this host has and allows them.
//!
//! The agent leaves loading to the kernel, which runs the host's modprobe on the first use of a
//! module. The host's modprobe rules therefore apply even when the agent runs in a pod. Only
//! [`offload`] runs modprobe itself, after checking those rules.

use std::{cell::LazyCell, collections::BTreeSet, fs, path::Path};

use overlay_dataplane::underlay::ForbiddenModule;
use overlay_primitives::address::family::Family;
use overlay_syscalls::symbols::any_symbol;

use crate::modprobe::Rule;

mod host_rules;
pub mod inventory;
mod modprobe;
pub mod offload;
pub(super) mod support;

/// A kernel module that the overlay uses, and the feature that it provides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Module {
    pub name: &'static str,
    /// The alias by which the kernel requests the module on demand.
    alias: &'static str,
    /// A function that the module defines. A built-in module may be detectable only through its
    /// symbols in /proc/kallsyms.
    symbol: &'static str,
    pub purpose: &'static str,
    pub role: ModuleRole,
}

/// The condition under which a node uses a module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModuleRole {
    /// Required for all networks.
    Base,
    /// Required for encrypted networks.
    Ipsec,
    /// Required for encrypted networks on a node with a VTEP of this address family.
    Esp(Family),
    /// Optional. Accelerates ESP for this address family.
    Offload(Family),
}

/// The kernel modules that the data plane uses, in the order of the packet path.
pub const MODULES: [Module; 9] = [
    Module {
        name: "veth",
        alias: "rtnl-link-veth",
        symbol: "veth_xmit",
        purpose: "endpoint interfaces and the device that passes packets to IPsec",
        role: ModuleRole::Base,
    },
    Module {
        name: "vxlan",
        alias: "rtnl-link-vxlan",
        symbol: "vxlan_xmit",
        purpose: "VXLAN GRO",
        role: ModuleRole::Base,
    },
    Module {
        name: "nf_tables",
        alias: "nfnetlink-subsys-10",
        symbol: "nft_do_chain",
        purpose: "the firewall rules that stop local processes from injecting packets",
        role: ModuleRole::Base,
    },
    Module {
        name: "esp4",
        alias: "xfrm-type-2-50",
        symbol: "esp_init_state",
        purpose: "ESP over IPv4",
        role: ModuleRole::Esp(Family::V4),
    },
    Module {
        name: "esp6",
        alias: "xfrm-type-10-50",
        symbol: "esp6_init_state",
        purpose: "ESP over IPv6",
        role: ModuleRole::Esp(Family::V6),
    },
    Module {
        name: "esp4_offload",
        alias: "xfrm-offload-2-50",
        symbol: "esp4_gso_segment",
        purpose: "GSO for ESP over IPv4",
        role: ModuleRole::Offload(Family::V4),
    },
    Module {
        name: "esp6_offload",
        alias: "xfrm-offload-10-50",
        symbol: "esp6_gso_segment",
        purpose: "GSO for ESP over IPv6",
        role: ModuleRole::Offload(Family::V6),
    },
    Module {
        name: "xfrm_interface",
        alias: "rtnl-link-xfrm",
        symbol: "xfrmi_newlink",
        purpose: "the interface that receives decrypted packets",
        role: ModuleRole::Ipsec,
    },
    // Required on every node, because the agent lists XFRM objects to clean up after deleted
    // encrypted networks.
    Module {
        name: "xfrm_user",
        alias: "net-pf-16-proto-6",
        symbol: "xfrm_user_rcv_msg",
        purpose: "configuring IPsec through netlink",
        role: ModuleRole::Base,
    },
];

impl Module {
    fn with_role(role: ModuleRole) -> Self {
        let module = MODULES.into_iter().find(|module| module.role == role);
        module.expect("a module for each role")
    }

    /// Returns whether only encrypted networks require the module. They stay closed without it,
    /// while unencrypted networks work.
    pub const fn is_for_ipsec(&self) -> bool {
        matches!(self.role, ModuleRole::Ipsec | ModuleRole::Esp(_))
    }

    pub const fn is_offload(&self) -> bool {
        matches!(self.role, ModuleRole::Offload(_))
    }

    /// Returns whether a node that encrypts over `families` uses the module. `families` is empty if
    /// the node has no encrypted network.
    fn is_used_with(&self, families: &BTreeSet<Family>) -> bool {
        match self.role {
            ModuleRole::Base => true,
            ModuleRole::Ipsec => !families.is_empty(),
            ModuleRole::Esp(family) | ModuleRole::Offload(family) => families.contains(&family),
        }
    }

    fn forbidden_by(&self, rules: &[Rule]) -> Option<ForbiddenModule> {
        find_forbidding_rule(rules, self.name, self.alias)
    }

    fn is_in_kernel(&self) -> bool {
        is_loaded(self) || check_in_kernel(&[*self], &built_in_modules()) == [true]
    }
}

/// Describes the first of `rules` that forbids the module with this name and alias.
fn find_forbidding_rule(rules: &[Rule], name: &str, alias: &str) -> Option<ForbiddenModule> {
    let rule = rules.iter().find(|it| it.forbids(name, alias))?;
    Some(ForbiddenModule {
        name: name.to_owned(),
        rule: rule.text.clone(),
        source: rule.source.clone(),
        for_ipsec: MODULES
            .iter()
            .any(|it| it.name == name && it.is_for_ipsec()),
    })
}

/// Whether a kernel module is available on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModulePresence {
    /// The module is loaded or built into the kernel.
    Loaded,
    /// The module is installed on disk but not loaded.
    Installed,
    Missing,
}

/// A kernel module's availability on this host, and any rule that forbids it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModuleStatus {
    pub module: Module,
    pub presence: ModulePresence,
    pub forbidden: Option<ForbiddenModule>,
}

/// Returns the status of the modules that a node uses when it encrypts over `families`, without
/// loading any module.
pub fn inspect(families: &BTreeSet<Family>) -> Vec<ModuleStatus> {
    let modules = MODULES.into_iter().filter(|it| it.is_used_with(families));
    let modules: Vec<_> = modules.collect();
    let installed = read_module_list("modules.dep");
    let single_rules = host_rules::read_for_single_modules();
    let mut rules = single_rules.clone();
    rules.extend(host_rules::read_for_all_modules());
    let status = |(module, in_kernel): (&Module, bool)| ModuleStatus {
        module: *module,
        presence: match in_kernel {
            true => ModulePresence::Loaded,
            false if installed.contains(module.name) => ModulePresence::Installed,
            false => ModulePresence::Missing,
        },
        // A hardened host loads its modules on purpose before it disables all loading.
        forbidden: module.forbidden_by(if in_kernel { &single_rules } else { &rules }),
    };
    let in_kernel = check_in_kernel(&modules, &built_in_modules());
    modules.iter().zip(in_kernel).map(status).collect()
}

/// Returns whether the kernel supports loadable modules.
pub fn is_modular() -> bool {
    Path::new("/proc/modules").exists()
}

fn kernel_release() -> String {
    let system = rustix::system::uname();
    system.release().to_string_lossy().into_owned()
}

/// Returns whether the module appears in /sys/module. A built-in module appears there only if it
/// has parameters or a version.
fn is_loaded(module: &Module) -> bool {
    Path::new("/sys/module").join(module.name).exists()
}

/// Returns the names in the running kernel's `modules.builtin`, or an empty set if that file is
/// missing.
fn built_in_modules() -> BTreeSet<String> {
    read_module_list("modules.builtin")
}

fn read_module_list(file: &str) -> BTreeSet<String> {
    let list = fs::read_to_string(format!("/lib/modules/{}/{file}", kernel_release()));
    parse_module_names(&list.unwrap_or_default())
}

/// Extracts the module names from a list whose lines start with a path, such as
/// `kernel/net/xfrm/xfrm_user.ko`.
fn parse_module_names(list: &str) -> BTreeSet<String> {
    list.lines()
        .filter_map(|line| {
            line.split(':')
                .next()?
                .rsplit('/')
                .next()?
                .split('.')
                .next()
        })
        // A module's file name may use hyphens where the module name uses underscores.
        .map(|name| name.replace('-', "_"))
        .collect()
}

/// Returns, for each module, whether it is loaded or built in.
fn check_in_kernel(modules: &[Module], built_in: &BTreeSet<String>) -> Vec<bool> {
    // /proc/kallsyms has hundreds of thousands of lines, so read it only if the cheaper checks miss
    // a module.
    let symbols = LazyCell::new(|| kernel_symbols(modules));
    let is_present = |module: &Module| {
        is_loaded(module) || built_in.contains(module.name) || symbols.contains(module.symbol)
    };
    modules.iter().map(is_present).collect()
}

/// Returns the modules' symbols that appear in /proc/kallsyms.
fn kernel_symbols(modules: &[Module]) -> BTreeSet<&'static str> {
    let mut found = BTreeSet::new();
    let _unreadable = any_symbol(|name| {
        found.extend(modules.iter().map(|it| it.symbol).find(|it| *it == name));
        false
    });
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_names_are_parsed_from_file_paths() {
        let list = "kernel/net/xfrm/xfrm_user.ko\nkernel/net/ipv4/esp4-offload.ko.xz: kernel/net/ipv4/esp4.ko.xz\n";
        let expected = ["esp4_offload", "xfrm_user"].map(str::to_owned);
        assert_eq!(parse_module_names(list), expected.into());
    }

    #[test]
    fn unloaded_module_counts_as_present_only_if_built_into_the_kernel() {
        let module = Module {
            name: "no_such_module",
            symbol: "no_such_symbol",
            ..MODULES[0]
        };
        let built_in = |name: &str| check_in_kernel(&[module], &BTreeSet::from([name.to_owned()]));
        assert_eq!(built_in("another"), [false]);
        assert_eq!(built_in(module.name), [true]);
    }
}
