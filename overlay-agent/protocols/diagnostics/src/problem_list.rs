//! Turns the detected problems into the list of the status, as the table of problems prescribes.

use std::collections::BTreeSet;

use overlay_api::status::Problem;
use overlay_primitives::diagnostic::ProblemCode;

/// Omits each problem whose cause is among the `detected` ones or is `other_cause`. A hidden problem
/// still hides its own consequences.
pub fn select(detected: Vec<Problem>, other_cause: Option<ProblemCode>) -> Vec<Problem> {
    let present = BTreeSet::from_iter(detected.iter().map(|it| it.code.clone()).chain(other_cause));
    let is_shown = |it: &Problem| !it.code.causes().any(|cause| present.contains(cause));
    detected.into_iter().filter(is_shown).collect()
}

#[cfg(test)]
mod tests {
    use overlay_primitives::diagnostic::ProblemCode as C;

    use super::*;

    fn shown(detected: &[C], other_cause: Option<C>) -> Vec<C> {
        let problems = detected
            .iter()
            .map(|code| Problem::of(code.clone(), "text"));
        let selected = select(problems.collect(), other_cause);
        selected.into_iter().map(|it| it.code).collect()
    }

    #[test]
    fn causes_hide_their_consequences_and_nothing_else() {
        let table: [(&[C], &[C]); 7] = [
            (
                &[C::NODE_REMOVED],
                &[
                    C::MANAGERS_UNREACHABLE,
                    C::NO_QUORUM,
                    C::SA_MISSING,
                    C::PATH_BLOCKED,
                    C::DOCKER_NETWORK_MISSING,
                ],
            ),
            (
                &[C::NODE_REMOVED, C::STATE_WRITE_FAILED, C::XFRM_CONFLICT],
                &[C::NODE_UNREACHABLE],
            ),
            (
                &[C::MANAGERS_UNREACHABLE],
                &[C::NODE_REJECTED, C::GOSSIP_BLOCKED],
            ),
            (
                &[
                    C::MANAGERS_UNREACHABLE,
                    C::NO_QUORUM,
                    C::EPOCH_SECRETS_UNAVAILABLE,
                ],
                &[],
            ),
            (&[C::NODE_REJECTED, C::NO_QUORUM], &[]),
            (&[C::MANAGER_STATE_OUTDATED], &[C::GOSSIP_BLOCKED]),
            (&[C::UPLINK_NO_CARRIER], &[C::DNS_FORWARDING_FAILED]),
        ];
        for (causes, consequences) in table {
            assert_eq!(shown(&[causes, consequences].concat(), None), causes);
            for consequence in consequences.chunks(1) {
                assert_eq!(shown(consequence, None), consequence);
            }
        }
    }

    #[test]
    fn locked_out_node_does_not_blame_its_peers() {
        let detected = [
            C::MANAGERS_UNREACHABLE,
            C::NO_QUORUM,
            C::EPOCH_SECRETS_UNAVAILABLE,
            C::NODE_UNREACHABLE,
            C::NODE_REJECTED,
            C::MANAGER_NOT_REPLICATING,
            C::PATH_BLOCKED,
        ];
        assert_eq!(
            shown(&detected, Some(C::LOCKOUT)),
            [C::MANAGERS_UNREACHABLE]
        );
    }

    /// The status would succeed if a reminder or a cycle hid a real problem.
    #[test]
    fn every_chain_of_causes_ends_in_a_problem_that_fails_the_status() {
        for row in C::ALL {
            let mut level = vec![serde_json::from_value::<C>(row.name.into()).unwrap()];
            for _ in 0..8 {
                level = level.iter().flat_map(C::causes).cloned().collect();
                let is_reminder = |code: &C| Problem::of(code.clone(), "").is_reminder();
                assert!(!level.iter().any(is_reminder), "{}", row.name);
            }
            assert_eq!(level, [], "the causes of {} form a cycle", row.name);
        }
    }
}
