//! Safety rules for routes: a failed step never gives a selected endpoint ordinary egress.

use crate::{objects::Change, step::Step};

/// Returns why `step` is unsafe after the `failed` steps of the same pass, or `None` if it may be
/// executed.
pub fn route_block_reason<'a>(
    step: &Step,
    mut failed: impl Iterator<Item = &'a Step>,
) -> Option<&'static str> {
    let Step::LocalPort(Change::Set(_, port)) = step else {
        return None;
    };
    let lacks_rules = failed.any(|failed| {
        let Step::GatewayTable(change) = failed else {
            return false;
        };
        let mut networks = (change.value().into_iter()).flat_map(|it| &it.routes.networks);
        networks.any(|it| it.vni.get() == port.vni && !it.steered.is_empty())
    });
    lacks_rules.then_some("the firewall rules for the network's routes could not be installed")
}
