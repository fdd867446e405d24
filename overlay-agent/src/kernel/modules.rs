//! The kernel modules that the overlay uses, and whether this host has and allows them.
//!
//! The agent leaves loading to the kernel, which runs the host's modprobe on the first use of a module. The host's rules
//! therefore apply also when the agent runs in a pod. Only [`offload`] runs modprobe itself, after checking those rules.

use std::{cell::LazyCell, collections::BTreeSet, fs, path::Path};

use overlay_core::{address::family::Family, dataplane::underlay::ForbiddenModule};
use overlay_protocols::modprobe::Rule;

mod host_rules;
pub mod offload;
pub(super) mod support;

/// A module and what is missing without it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Module {
    pub name: &'static str,
    /// The name by which the kernel requests the module.
    alias: &'static str,
    /// A function of it: what is built in shows in /proc/kallsyms and may show nowhere else.
    symbol: &'static str,
    pub purpose: &'static str,
    pub role: ModuleRole,
}

/// Which networks use a module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModuleRole {
    /// Every network needs it.
    Base,
    /// Encrypted networks need it.
    Ipsec,
    /// Encrypted networks need it on a node with a VTEP of this family.
    Esp(Family),
    /// It makes [`Self::Esp`] faster.
    Offload(Family),
}

/// The modules that a data plane asks for, in the order in which a packet meets them.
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
    // The agent lists XFRM objects on every node, to remove those of encrypted networks that no longer exist.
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

    /// Whether encrypted networks stay closed without the module, and other networks work.
    pub const fn is_for_ipsec(&self) -> bool {
        matches!(self.role, ModuleRole::Ipsec | ModuleRole::Esp(_))
    }

    pub const fn is_offload(&self) -> bool {
        matches!(self.role, ModuleRole::Offload(_))
    }

    /// Whether a node uses the module when it encrypts over `families`, which is empty without an encrypted network.
    fn is_used_with(&self, families: &BTreeSet<Family>) -> bool {
        match self.role {
            ModuleRole::Base => true,
            ModuleRole::Ipsec => !families.is_empty(),
            ModuleRole::Esp(family) | ModuleRole::Offload(family) => families.contains(&family),
        }
    }

    /// The first of `rules` that forbids the module.
    fn forbidding_rule<'a>(&self, rules: &'a [Rule]) -> Option<&'a Rule> {
        rules.iter().find(|it| it.forbids(self.name, self.alias))
    }

    fn forbidden_by(&self, rule: &Rule) -> ForbiddenModule {
        ForbiddenModule {
            name: self.name.to_owned(),
            rule: rule.text.clone(),
            source: rule.source.clone(),
            for_ipsec: self.is_for_ipsec(),
        }
    }

    fn is_in_kernel(&self) -> bool {
        is_loaded(self) || check_in_kernel(&[*self], &built_in_modules()) == [true]
    }
}

/// Where a module's code is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ModulePresence {
    /// In the kernel: built in, or loaded.
    Loaded,
    /// On disk, and not loaded.
    Installed,
    Missing,
}

/// A module on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModuleStatus {
    pub module: Module,
    pub presence: ModulePresence,
    pub forbidden: Option<ForbiddenModule>,
}

/// The status of the modules that a node uses when it encrypts over `families`. Nothing is loaded.
pub fn inspect(families: &BTreeSet<Family>) -> Vec<ModuleStatus> {
    let modules = MODULES.into_iter().filter(|it| it.is_used_with(families));
    let modules: Vec<_> = modules.collect();
    let (rules, installed) = (host_rules::read(), read_module_list("modules.dep"));
    let status = |(module, in_kernel): (&Module, bool)| ModuleStatus {
        module: *module,
        presence: match in_kernel {
            true => ModulePresence::Loaded,
            false if installed.contains(module.name) => ModulePresence::Installed,
            false => ModulePresence::Missing,
        },
        forbidden: module
            .forbidding_rule(&rules)
            .map(|rule| module.forbidden_by(rule)),
    };
    let in_kernel = check_in_kernel(&modules, &built_in_modules());
    modules.iter().zip(in_kernel).map(status).collect()
}

/// Whether the kernel can load modules.
pub fn is_modular() -> bool {
    Path::new("/proc/modules").exists()
}

fn kernel_release() -> String {
    let system = rustix::system::uname();
    system.release().to_string_lossy().into_owned()
}

/// Whether the module shows: one that is built in does so only if it has parameters or a version.
fn is_loaded(module: &Module) -> bool {
    Path::new("/sys/module").join(module.name).exists()
}

/// The names of what is built in, as far as the kernel's installation says.
fn built_in_modules() -> BTreeSet<String> {
    read_module_list("modules.builtin")
}

fn read_module_list(file: &str) -> BTreeSet<String> {
    let list = fs::read_to_string(format!("/lib/modules/{}/{file}", kernel_release()));
    parse_module_names(&list.unwrap_or_default())
}

/// The modules of a list whose lines start with a file, such as `kernel/net/xfrm/xfrm_user.ko`.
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
        // File names may have hyphens where the module's name has none.
        .map(|name| name.replace('-', "_"))
        .collect()
}

/// For each module, whether it is loaded or built in.
fn check_in_kernel(modules: &[Module], built_in: &BTreeSet<String>) -> Vec<bool> {
    // A list of some hundred thousand lines: read only where nothing else shows a module.
    let symbols = LazyCell::new(|| kernel_symbols(modules));
    let is_present = |module: &Module| {
        is_loaded(module) || built_in.contains(module.name) || symbols.contains(module.symbol)
    };
    modules.iter().map(is_present).collect()
}

/// Those of the modules' symbols that the kernel has.
fn kernel_symbols(modules: &[Module]) -> BTreeSet<&'static str> {
    let list = fs::read_to_string("/proc/kallsyms").unwrap_or_default();
    list.lines()
        .filter_map(|line| line.split_whitespace().nth(2))
        .filter_map(|name| {
            let module = modules.iter().find(|module| module.symbol == name)?;
            Some(module.symbol)
        })
        .collect()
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
    fn unknown_module_is_in_kernel_only_if_built_in() {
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
