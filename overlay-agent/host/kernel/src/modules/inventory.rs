//! Predicts whether the use of a feature would load kernel modules, and whether the host allows that.

use std::{collections::BTreeSet, path::Path};

use overlay_dataplane::underlay::ForbiddenModule;

use super::{built_in_modules, find_forbidding_rule, host_rules, read_module_list};
use crate::modprobe::Rule;

/// The running kernel's modules, and the host's rules for them.
#[derive(Debug)]
pub struct Inventory {
    rules: Vec<Rule>,
    rule_for_all: Option<Rule>,
    built_in: BTreeSet<String>,
    loadable: BTreeSet<String>,
}

impl Inventory {
    pub fn read() -> Self {
        let rule_for_all = host_rules::read_for_all_modules();
        Self {
            rules: host_rules::read_for_single_modules(),
            built_in: built_in_modules(),
            loadable: match rule_for_all {
                Some(_) => BTreeSet::new(),
                None => read_module_list("modules.dep"),
            },
            rule_for_all,
        }
    }

    fn is_in_kernel(&self, name: &str) -> bool {
        self.built_in.contains(name) || Path::new("/sys/module").join(name).exists()
    }

    /// Returns the first of `modules`, which are pairs of a name and an alias, that is not in the
    /// kernel and that a rule forbids.
    pub fn forbidden(&self, modules: &[(&str, &str)]) -> Option<ForbiddenModule> {
        self.find_absent(modules, &self.rules)
    }

    /// Like [`Self::forbidden`], for a host that loads no modules at all. It only explains a failed
    /// probe, because a pod may not see the list of built-in modules.
    pub fn unloadable(&self, modules: &[(&str, &str)]) -> Option<ForbiddenModule> {
        self.find_absent(modules, self.rule_for_all.as_slice())
    }

    fn find_absent(&self, modules: &[(&str, &str)], rules: &[Rule]) -> Option<ForbiddenModule> {
        let mut absent = modules.iter().filter(|(name, _)| !self.is_in_kernel(name));
        absent.find_map(|(name, alias)| find_forbidding_rule(rules, name, alias))
    }

    /// Returns whether some of the modules are not in the kernel, and all of those are installed.
    pub fn needs_loading(&self, names: &[&str]) -> bool {
        let absent: Vec<_> = names.iter().filter(|it| !self.is_in_kernel(it)).collect();
        !absent.is_empty() && absent.iter().all(|name| self.loadable.contains(**name))
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::modprobe::parse_file;

    fn inventory(rules: &str) -> Inventory {
        Inventory {
            rules: parse_file("/etc/modprobe.d/a.conf", rules),
            rule_for_all: None,
            built_in: ["inside".to_owned()].into(),
            loadable: ["on_disk".to_owned()].into(),
        }
    }

    #[test]
    fn feature_needs_loading_only_if_every_absent_module_is_installed() {
        let inventory = inventory("");
        assert!(inventory.needs_loading(&["inside", "on_disk"]));
        assert!(!inventory.needs_loading(&["inside"]));
        assert!(!inventory.needs_loading(&["on_disk", "nowhere"]));
    }

    #[test]
    fn modprobe_rule_affects_only_modules_that_are_not_in_the_kernel() {
        let inventory = inventory("blacklist inside\nalias wanted off\n");
        let forbidden = inventory.forbidden(&[("inside", "other"), ("on_disk", "wanted")]);
        assert_eq!(forbidden.unwrap().name, "on_disk");
    }
}
