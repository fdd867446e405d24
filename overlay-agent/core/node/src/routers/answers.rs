//! Decides which LANs can connect to this host's overlay address, even if the host does not route them.

use overlay_dataplane::routing::{
    Routing,
    routers::{AnsweredLan, RouterSource, SourceScope},
};
use overlay_primitives::address::family::nets_overlap;

use super::{GroupInputs, GroupName, GroupRouter, RouterGroup, RouterState};

/// Adds a LAN to [`Routers::answered`](overlay_dataplane::routing::routers::Routers::answered), and permits
/// the sources of the routers that this node refuses only because its host is in that LAN.
pub(super) fn add(inputs: GroupInputs<'_>, group: &RouterGroup, routing: &mut Routing) {
    let (view, filter, vni) = (&inputs.shared.view, &inputs.subnets.filter, group.vni);
    let (&GroupName::Lan(subnet), Some(options)) = (&group.name, inputs.local.host_options(vni))
    else {
        return;
    };
    // A pod network can send to such a subnet in cleartext without SNAT.
    if inputs.pod_network == Some(vni)
        || group.router(view.node).is_some()
        || options.owns.iter().any(|own| nets_overlap(own, &subnet))
    {
        return;
    }
    let is_shared = |router: &GroupRouter| {
        (inputs.subnets.grants.iter()).any(|(holder, grant)| {
            (*holder, grant.subnet) == (router.node, subnet)
                && filter.shares_lan(view, *holder, grant)
        })
    };
    let trusted = group.routers.iter().filter(|router| {
        // The router could pose as a neighbour of the host, so the host can decline that.
        (router.state != RouterState::Refused
            || (is_shared(router) && options.accepts_route(subnet)))
            && filter.may_divert_hosts(view, router.node, subnet)
    });
    let trusted = Vec::from_iter(trusted);
    if trusted.is_empty() {
        return;
    }
    let shared = trusted.iter().filter(|it| it.state == RouterState::Refused);
    (routing.routers.sources).extend(shared.map(|router| RouterSource {
        vni,
        mac: router.mac,
        subnet,
        scope: SourceScope::Gateways,
    }));
    // This node checks no router of a LAN that it does not use, and relies on gossip instead.
    let present = trusted.iter().filter(|it| !it.gateway_addresses.is_empty());
    let router = present.min_by_key(|it| {
        let has_failed = matches!(it.state, RouterState::Unresponsive | RouterState::Withdrawn);
        (has_failed, !inputs.shared.up_nodes.contains(&it.node))
    });
    let via = router.and_then(|it| it.gateway_addresses.first().copied());
    (routing.routers.answered).insert(AnsweredLan { vni, subnet, via });
}
