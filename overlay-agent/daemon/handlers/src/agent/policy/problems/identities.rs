//! Reports the endpoints whose identities are unknown.

use overlay_api::status::Problem;
use overlay_dataplane::desired::LocalEndpoint;
use overlay_node::NodeMachine;
use overlay_policy::EndpointIdentity;
use overlay_primitives::diagnostic::{Finding, ProblemCode, Subject};

/// Reports the local endpoints whose identities are unknown on this node or on the other nodes.
pub(crate) fn problems(machine: &NodeMachine) -> Vec<Problem> {
    let problem = |endpoint: &LocalEndpoint, finding: Finding| {
        let network = machine.view().networks.get(&endpoint.vni)?;
        let subject = Subject::endpoint(&network.name, &endpoint.name);
        Some(Problem::from(finding.with_subjects([subject])))
    };
    let mut problems = Vec::new();
    for endpoint in machine.endpoints().iter() {
        if endpoint.exposed.identity == EndpointIdentity::Pending
            && machine.policies().apply_to(endpoint.vni)
        {
            let text = format_args!(
                "the labels of endpoint {} are not known yet, so no policy rule allows its \
                 connections",
                endpoint.name
            );
            let finding = Finding::new(ProblemCode::POLICY_IDENTITY_PENDING, text);
            problems.extend(problem(endpoint, finding));
        }
    }
    for (endpoint, error) in machine.local().unpublished_identities() {
        let text = format_args!(
            "policy selectors on other nodes cannot match endpoint {}, because {error}",
            endpoint.name
        );
        let finding = Finding::new(ProblemCode::POLICY_IDENTITY_UNPUBLISHED, text);
        problems.extend(problem(endpoint, finding));
    }
    problems
}
