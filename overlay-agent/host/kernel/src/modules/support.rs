//! Determines whether the kernel supports a data plane, without loading modules that the data plane
//! does not need.

use std::collections::BTreeSet;

use overlay_dataplane::{desired::DataPlane, esp_offload::EspOffload, underlay::ForbiddenModule};
use overlay_primitives::address::family::Family;

use super::{MODULES, Module, host_rules, is_loaded, offload};
use crate::probes::features;

/// The kernel's support for a data plane, taking the host's modprobe rules into account.
#[derive(Debug, Clone, Default)]
pub struct ModuleSupport {
    /// Whether IPsec works. Always `false` without an encrypted network, because IPsec is not
    /// probed then.
    pub ipsec: bool,
    /// Whether GSO packets may reach ESP.
    pub esp_gso: bool,
    /// The needed modules that the host forbids and that are not in the kernel. An IPsec module stays
    /// listed after the last encrypted network has left, until its rule is removed.
    pub forbidden: Vec<ForbiddenModule>,
}

/// The state of one required module. A change in this state invalidates the cached
/// [`ModuleSupport`].
#[derive(Debug, PartialEq, Eq)]
struct ModuleInput {
    module: Module,
    rule: Option<ForbiddenModule>,
    /// Whether the module is loaded, or `None` if that cannot affect the result.
    is_loaded: Option<bool>,
}

impl ModuleInput {
    fn new(module: Module, rule: Option<ForbiddenModule>) -> Self {
        let matters = module.is_for_ipsec() || module.is_offload() || rule.is_some();
        Self {
            module,
            rule,
            is_loaded: matters.then(|| is_loaded(&module)),
        }
    }
}

/// Caches [`ModuleSupport`] until a needed module is loaded or unloaded, or a rule for one changes.
#[derive(Debug, Default)]
pub struct SupportCache(Option<(Vec<ModuleInput>, ModuleSupport)>);

impl SupportCache {
    /// Returns the kernel's support for `desired`, probing again if the cache is stale. The offload
    /// modules are loaded or unloaded only if `may_change_host` is set.
    pub async fn get(&mut self, desired: &DataPlane, may_change_host: bool) -> ModuleSupport {
        let encrypted = desired.needs_ipsec();
        let vteps = desired.node.vteps.iter().filter(|_| encrypted);
        let families: BTreeSet<_> = vteps.copied().map(Family::from_address).collect();
        // Docker gives up a container whose network is closed, and that network then leaves
        // `desired` before anyone has seen the problem.
        let reported = self.0.as_ref().filter(|_| !encrypted);
        let reported = reported.map(|it| it.1.forbidden.as_slice());
        let inputs = read_inputs(&families, reported.unwrap_or_default());
        if let Some((cached_inputs, support)) = &self.0
            && *cached_inputs == inputs
        {
            return support.clone();
        }
        let forbidden = inputs
            .iter()
            .filter(|input| !input.module.is_offload())
            .filter_map(|ModuleInput { module, rule, .. }| {
                rule.as_ref().filter(|_| !module.is_in_kernel()).cloned()
            });
        let mut support = ModuleSupport {
            ipsec: false,
            esp_gso: false,
            forbidden: forbidden.collect(),
        };
        if !families.is_empty() && !support.forbidden.iter().any(|module| module.for_ipsec) {
            // The kernel loads ESP for the probe by running the host's modprobe, which applies the
            // host's rules.
            let probed = features::probe_ipsec(&desired.settings, &families).await;
            if let Err(error) = &probed {
                tracing::debug!(%error, "the kernel does not support the required IPsec features");
            }
            support.ipsec = probed.is_ok();
            support.esp_gso = support.ipsec
                && offload::prepare(&families, may_change_host).await == EspOffload::Enabled;
        }
        // Refresh the cache key, because the probe may have loaded modules.
        let inputs = inputs.into_iter();
        let inputs = inputs.map(|input| ModuleInput::new(input.module, input.rule));
        self.0 = Some((inputs.collect(), support.clone()));
        support
    }
}

/// Reads the state of the modules that `families` need, and of those in `reported`.
fn read_inputs(families: &BTreeSet<Family>, reported: &[ForbiddenModule]) -> Vec<ModuleInput> {
    let rules = host_rules::read();
    let modules = MODULES.into_iter();
    let needed = modules.filter(|module| {
        module.is_used_with(families) || reported.iter().any(|it| it.name == module.name)
    });
    needed
        .map(|module| ModuleInput::new(module, module.forbidden_by(&rules)))
        .collect()
}
