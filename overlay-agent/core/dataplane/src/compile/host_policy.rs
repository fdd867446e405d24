//! Reports problems caused by the host's administrative policy: firewall rules that block egress,
//! and forbidden kernel modules.

use overlay_primitives::diagnostic::ProblemCode;

use crate::{
    desired::DataPlane,
    endpoint_name::gateway_name,
    problem::{Problem, ProblemSubject},
    underlay::{EgressBlock, UnderlayState},
};

pub(super) fn problems(desired: &DataPlane, underlay: &UnderlayState) -> Vec<Problem> {
    let egress = underlay.egress_blocks.iter();
    let egress = egress.filter_map(|block| egress_problem(desired, block));
    let modules = underlay.forbidden_modules.iter().filter(|it| !it.for_ipsec);
    let modules = modules.map(|module| {
        Problem::warning(
            ProblemCode::MODULE_FORBIDDEN,
            ProblemSubject::Node,
            format!("{module}, but every network needs this module"),
        )
    });
    // An encrypted network reports the module itself, as long as this node has that network.
    let has_encrypted = desired.needs_ipsec();
    let ipsec = underlay.forbidden_modules.iter();
    let ipsec = ipsec.filter(|it| it.for_ipsec && !has_encrypted);
    let ipsec = ipsec.map(|module| {
        let reason = format!("an encrypted network could not work on this node, because {module}");
        let remedy = "remove that rule if this host needs encrypted networks, or restart the \
                      agent to clear this warning";
        let problem = Problem::warning(
            ProblemCode::NETWORK_MODULE_FORBIDDEN,
            ProblemSubject::Node,
            reason,
        );
        problem.with_remedy(remedy)
    });
    egress.chain(modules).chain(ipsec).collect()
}

/// Returns the reason to report when encrypted networks are closed because the host forbids an IPsec
/// kernel module. Returns `None` if no such module is forbidden.
pub(super) fn ipsec_forbidden_reason(underlay: &UnderlayState) -> Option<String> {
    let modules = underlay.forbidden_modules.iter().filter(|it| it.for_ipsec);
    let modules: Vec<_> = modules.map(ToString::to_string).collect();
    (!modules.is_empty()).then(|| {
        format!(
            "the network is encrypted, but this kernel cannot do IPsec: {}",
            modules.join(", and ")
        )
    })
}

/// Builds the warning for a firewall chain that blocks a network's egress. Returns `None` if the
/// network or its egress was removed after the firewall was inspected.
fn egress_problem(desired: &DataPlane, block: &EgressBlock) -> Option<Problem> {
    let network = desired.networks.get(&block.vni)?;
    desired.routing.gateway(block.vni).filter(|it| it.egress)?;
    let cause = if block.by_policy {
        "the default policy of"
    } else {
        "a rule in"
    };
    let reason = format!(
        "{cause} firewall {} blocks egress from {}",
        block.chain, block.subnet
    );
    let remedy = format!(
        "to allow egress, remove the rule, or accept the traffic of interface {} before it \
         (firewalld: add `ovlg+` to a zone that forwards)",
        gateway_name(block.vni)
    );
    let problem = Problem::warning(
        ProblemCode::NETWORK_EGRESS_BLOCKED,
        ProblemSubject::Network(network.vni, network.name.clone()),
        reason,
    );
    Some(problem.with_remedy(remedy))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{testing::example, underlay::ForbiddenModule};

    #[test]
    fn forbidden_ipsec_module_is_reported_after_its_network_has_left() {
        let underlay = UnderlayState {
            forbidden_modules: vec![ForbiddenModule {
                name: "esp4".into(),
                rule: "blacklist esp4".into(),
                source: "/etc/modprobe.d/a.conf".into(),
                for_ipsec: true,
            }],
            ..UnderlayState::default()
        };
        let mut desired = example();
        assert!(problems(&desired, &underlay).is_empty());
        desired.networks.retain(|_, it| !it.encrypted);
        let found = problems(&desired, &underlay);
        assert!(found[0].reason.contains("blacklist esp4"), "{found:?}");
    }
}
