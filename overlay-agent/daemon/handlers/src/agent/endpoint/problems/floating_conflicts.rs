//! Reports the local endpoints that have a floating address which another endpoint holds.

use overlay_api::status::Problem;
use overlay_dataplane::routing::FloatingClaim;
use overlay_node::NodeMachine;
use overlay_primitives::diagnostic::{ProblemCode, Subject};

pub(crate) fn problems(machine: &NodeMachine) -> Vec<Problem> {
    let claims = machine.lookup().floating_claims();
    let by_address = claims.chunk_by(|a, b| (a.vni, a.address) == (b.vni, b.address));
    let superseded = by_address.flat_map(|claims| claims[1..].iter().map(|it| (it, &claims[0])));
    superseded
        .filter(|(claim, _)| claim.node == machine.view().node)
        .filter_map(|(claim, holder)| problem(machine, claim, holder))
        .collect()
}

fn problem(
    machine: &NodeMachine,
    claim: &FloatingClaim,
    holder: &FloatingClaim,
) -> Option<Problem> {
    let view = machine.view();
    let network = view.networks.get(&claim.vni)?;
    let mut local = machine.endpoints().iter();
    let endpoint = local.find(|it| (it.vni, it.mac) == (claim.vni, claim.mac))?;
    let text = format!(
        "endpoint {} has the floating address {} in network {}, but another endpoint on {} holds \
         that address",
        endpoint.name,
        claim.address,
        network.name,
        view.peers.get(&holder.node)?.name
    );
    let subject = Subject::endpoint(&network.name, &endpoint.name);
    let problem =
        Problem::of(ProblemCode::FLOATING_ADDRESS_CONFLICT, text).with_subjects([subject]);
    Some(match network.replicate {
        true => problem,
        false => problem.with_remedy(
            "this network does not deliver multicast, so set `unicast_peer` in keepalived or use a \
             network with `--opt replicate`; if keepalived has exited, delete the address from the \
             container's interface",
        ),
    })
}
