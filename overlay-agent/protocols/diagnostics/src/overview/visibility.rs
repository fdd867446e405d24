//! Decides which information a host may share with the node that sent an overview request.
//!
//! A network with node constraints is hidden from a worker, unless the worker has addresses in that
//! network. Whether a problem or an event is shared depends on its code and on the objects that it
//! names (its subjects), never on its text. The check fails closed: while any network is hidden, a
//! host shares only problems and events that provably do not concern a hidden network.

use std::collections::BTreeSet;

use overlay_api::{event::Event, status::Problem};
use overlay_cluster::{identity::Role, replicated::view::ClusterView};
use overlay_control::handler::Caller;
use overlay_primitives::diagnostic::{ProblemCode, Scope, Subject, SubjectKind};

/// The networks that one caller may and may not see, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Visibility {
    /// `false` if the caller is a manager or this node itself, both of which see everything.
    restricted: bool,
    visible: BTreeSet<String>,
    hidden: BTreeSet<String>,
}

impl Visibility {
    /// Computes the visibility for `caller`, which is `None` for a query from this node.
    pub fn new(caller: Option<Caller>, view: &ClusterView) -> Self {
        let is_manager = |caller: &Caller| {
            let role = view.peers.get(&caller.node).map(|peer| peer.role);
            (caller.role, role) == (Role::Manager, Some(Role::Manager))
        };
        let Some(worker) = caller.filter(|caller| !is_manager(caller)) else {
            return Self::default();
        };
        let leases = view.leases.get(&worker.node);
        let (mut visible, mut hidden) = (BTreeSet::new(), BTreeSet::new());
        for network in view.networks.values() {
            let has_addresses = leases.is_some_and(|leases| leases.contains_key(&network.vni));
            match network.rules.is_empty() || has_addresses {
                true => visible.insert(network.name.to_string()),
                false => hidden.insert(network.name.to_string()),
            };
        }
        Self {
            restricted: true,
            visible,
            hidden,
        }
    }

    /// Returns whether the caller is another node and not a manager.
    pub const fn is_restricted(&self) -> bool {
        self.restricted
    }

    pub fn hidden(&self) -> impl Iterator<Item = &String> {
        self.hidden.iter()
    }

    /// Hides a removed network that had node constraints. Call this before checking events from
    /// before the removal. The cluster view cannot decide for those events, because it lacks the
    /// network or has a new one with the same name.
    pub fn hide_removed(&mut self, network: &str) {
        if self.restricted {
            self.visible.remove(network);
            self.hidden.insert(network.to_owned());
        }
    }

    pub fn shows_network(&self, network: &str) -> bool {
        self.hidden.is_empty() || self.visible.contains(network)
    }

    pub fn shows_event(&self, event: &Event) -> bool {
        let scope = match &event.problem {
            Some(problem) => problem.scope(),
            None => event.code.scope(),
        };
        self.shows(scope, &event.subjects)
    }

    /// Whether the caller gets `problem` or its placeholder. A placeholder would turn a reminder into a
    /// failure.
    pub fn mentions(&self, problem: &Problem) -> bool {
        !problem.is_reminder() || self.shows(problem.code.scope(), &problem.subjects)
    }

    /// Returns the problem if the caller may see it, or else a placeholder that reveals only its
    /// severity.
    pub fn redact(&self, problem: &Problem) -> Problem {
        if self.shows(problem.code.scope(), &problem.subjects) {
            return problem.clone();
        }
        Problem::of(
            ProblemCode::PROBLEM_HIDDEN,
            "a problem is not shown, because it may concern a network that this worker cannot see",
        )
        .with_severity(problem.severity)
    }

    fn shows(&self, scope: Scope, subjects: &[Subject]) -> bool {
        if self.hidden.is_empty() {
            return true;
        }
        let is_covered = match scope {
            Scope::Node => true,
            Scope::Subjects => subjects.iter().any(|it| it.kind != SubjectKind::Node),
            Scope::Any => false,
        };
        is_covered && subjects.iter().all(|subject| self.shows_subject(subject))
    }

    fn shows_subject(&self, subject: &Subject) -> bool {
        match subject.kind {
            SubjectKind::Node => true,
            SubjectKind::Network => self.shows_network(&subject.name),
            SubjectKind::Service | SubjectKind::Endpoint => {
                let network = subject.network.as_deref();
                network.is_some_and(|network| self.shows_network(network))
            }
            SubjectKind::Unknown => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_api::status::Severity;
    use overlay_cluster::testing::{BLUE, id, view, vni};
    use overlay_primitives::diagnostic::EventCode;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    const HIDDEN: &str = "net-4096";
    const OPEN: &str = "net-4097";

    /// Returns the visibility for a caller. Node 2 is a worker without addresses in the constrained
    /// network, node 3 is a worker with addresses in it, and node 4 is a manager without any.
    fn visibility(node: u8, role: Role) -> Visibility {
        let mut view = view();
        let rule = "node.zone==a".parse().unwrap();
        view.networks.get_mut(&vni(BLUE)).unwrap().rules.push(rule);
        view.leases.retain(|node, _| *node == id(3));
        view.peers.get_mut(&id(4)).unwrap().role = Role::Manager;
        Visibility::new(
            Some(Caller {
                node: id(node),
                role,
            }),
            &view,
        )
    }

    fn problem(code: ProblemCode, subjects: &[Subject], text: &str) -> Problem {
        Problem {
            severity: Severity::Error,
            code,
            subjects: subjects.to_vec(),
            message: text.into(),
            remedy: text.into(),
        }
    }

    /// Returns whether the caller sees the problem, and asserts that the event which reports the
    /// problem gets the same decision.
    fn shows(visibility: &Visibility, problem: &Problem) -> bool {
        let event = json!({
            "sequence": 1, "time": "2026-01-01T00:00:00Z", "kind": "agent", "action": "problem", "name": problem.message,
            "code": EventCode::PROBLEM_RAISED, "problem": problem.code, "subjects": problem.subjects,
        });
        let is_shown = visibility.shows_event(&serde_json::from_value(event).unwrap());
        let redacted = visibility.redact(problem);
        assert_eq!(redacted == *problem, is_shown, "{problem:?}");
        is_shown
    }

    fn all_codes() -> impl Iterator<Item = ProblemCode> {
        let names = ProblemCode::ALL.iter().map(|row| row.name);
        let names = names.chain(["unknown", "of_a_later_release"]);
        names.map(|name| serde_json::from_value(name.into()).unwrap())
    }

    #[test]
    fn problem_about_hidden_network_is_redacted_regardless_of_message_text() {
        let worker = visibility(2, Role::Worker);
        for code in all_codes() {
            for subject in [
                Subject::network(HIDDEN),
                Subject::service(HIDDEN, "db"),
                Subject::endpoint(HIDDEN, "vault"),
            ] {
                for text in [
                    "\"net-4096\" is full",
                    "no route in net-4096.",
                    "vault has no address",
                ] {
                    let problem = problem(
                        code.clone(),
                        &[Subject::network(OPEN), subject.clone()],
                        text,
                    );
                    assert!(!shows(&worker, &problem), "{problem:?}");
                    let json = serde_json::to_string(&worker.redact(&problem)).unwrap();
                    assert!(!json.contains(HIDDEN) && !json.contains("vault"), "{json}");
                }
            }
        }
    }

    #[test]
    fn problems_that_may_concern_a_hidden_network_are_hidden() {
        let worker = visibility(2, Role::Worker);
        let parse = |subject| serde_json::from_value::<Subject>(subject).unwrap();
        let later_code = serde_json::from_value("of_a_later_release".into()).unwrap();
        for (code, subject) in [
            (ProblemCode::UNKNOWN, Subject::network(OPEN)),
            (later_code, Subject::network(OPEN)),
            (ProblemCode::KERNEL_CHANGE_FAILED, Subject::network(OPEN)),
            (ProblemCode::ENDPOINT_REJECTED, Subject::node("node-5")),
            (
                ProblemCode::ENDPOINT_REJECTED,
                Subject::network("not-in-the-view"),
            ),
            (
                ProblemCode::ENDPOINT_REJECTED,
                parse(json!({"kind": "endpoint", "name": "a"})),
            ),
            (
                ProblemCode::NO_QUORUM,
                parse(json!({"kind": "policy", "name": "a"})),
            ),
        ] {
            let problem = problem(code, &[subject], "text");
            assert!(!shows(&worker, &problem), "{problem:?}");
        }
    }

    #[test]
    fn worker_sees_problems_of_hosts_and_of_its_own_networks() {
        let worker = visibility(2, Role::Worker);
        for (code, subject) in [
            // A node may have the same name as a hidden network.
            (ProblemCode::PATH_BLOCKED, Subject::node(HIDDEN)),
            (ProblemCode::NETWORK_MTU_INVALID, Subject::network(OPEN)),
            (
                ProblemCode::ENDPOINT_NETNS_MISSING,
                Subject::endpoint(OPEN, HIDDEN),
            ),
        ] {
            assert!(shows(&worker, &problem(code, &[subject], HIDDEN)));
        }
    }

    #[test]
    fn only_managers_and_workers_with_addresses_see_a_constrained_network() {
        for (visibility, expected) in [
            (visibility(3, Role::Worker), true),
            (visibility(4, Role::Manager), true),
            // The caller must be a manager in both its certificate and the cluster state.
            (visibility(2, Role::Manager), false),
            (visibility(4, Role::Worker), false),
        ] {
            for code in all_codes() {
                let problem = problem(code, &[Subject::network(HIDDEN)], "text");
                assert_eq!(shows(&visibility, &problem), expected, "{visibility:?}");
            }
        }
    }

    proptest! {
        #[test]
        fn problem_visibility_does_not_depend_on_message_text(
            code in prop::sample::select(all_codes().collect::<Vec<_>>()),
            subjects in prop::sample::subsequence(
                vec![Subject::node("a"), Subject::network(OPEN), Subject::endpoint(HIDDEN, "b")],
                0..=3,
            ),
            text in "(net-4096|net-4097|[a-z\"'.:;` ]){0,8}",
        ) {
            let worker = visibility(2, Role::Worker);
            let (before, after) = (problem(code.clone(), &subjects, "text"), problem(code.clone(), &subjects, &text));
            prop_assert_eq!(shows(&worker, &before), shows(&worker, &after));
            prop_assert!(before.is_same(&after) || code == ProblemCode::UNKNOWN);
        }
    }
}
