//! Counts the results of a connectivity test, and reports each cause of failures once.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::{CheckOutcome, CheckResult};
use crate::api::connectivity::{CheckFailure, CheckKind, CheckSummary};

/// The results of each node, by the node's name.
pub type NodeResults = BTreeMap<String, Vec<CheckResult>>;

fn each_result(results: &NodeResults) -> impl Iterator<Item = (&str, &CheckResult)> {
    (results.iter()).flat_map(|(node, all)| all.iter().map(move |it| (node.as_str(), it)))
}

pub fn count(results: &NodeResults) -> Vec<CheckSummary> {
    let mut counts = BTreeMap::new();
    for (
        _,
        &CheckResult {
            check, ref outcome, ..
        },
    ) in each_result(results)
    {
        let summary = (counts.entry(check)).or_insert(CheckSummary {
            check,
            passed: 0,
            failed: 0,
            skipped: 0,
        });
        match outcome {
            CheckOutcome::Passed => summary.passed += 1,
            CheckOutcome::Skipped(_) => summary.skipped += 1,
            CheckOutcome::Failed { .. } => summary.failed += 1,
        }
    }
    counts.into_values().collect()
}

/// Returns the different reasons for which checks were skipped.
pub fn skip_reasons(results: &NodeResults) -> BTreeSet<String> {
    let reasons = each_result(results).filter_map(|(_, it)| match &it.outcome {
        CheckOutcome::Skipped(reason) if !reason.is_empty() => Some(reason.clone()),
        _ => None,
    });
    reasons.collect()
}

/// One failed check.
#[derive(Clone, Copy)]
struct Failed<'a> {
    check: CheckKind,
    node: &'a str,
    peer: Option<&'a str>,
    message: &'a str,
    remedy: &'a str,
}

impl<'a> Failed<'a> {
    fn nodes(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        [self.node].into_iter().chain(self.peer)
    }

    /// Returns the rest of a message that starts with the node's name.
    fn predicate(&self) -> Option<&'a str> {
        self.message.strip_prefix(self.node)?.strip_prefix(' ')
    }

    fn to_failure(self, nodes: Vec<String>, message: String) -> CheckFailure {
        CheckFailure {
            check: self.check,
            nodes,
            message,
            remedy: self.remedy.to_owned(),
        }
    }
}

/// Lists the causes. The failed pairs that share a node are reported once, for that node. Equal
/// failures of single nodes are merged.
pub fn find_causes(results: &NodeResults) -> Vec<CheckFailure> {
    let failed = each_result(results).filter_map(|(node, it)| match &it.outcome {
        CheckOutcome::Failed { message, remedy } => Some(Failed {
            check: it.check,
            node,
            peer: it.peer.as_deref(),
            message,
            remedy,
        }),
        _ => None,
    });
    let (pairs, singles): (Vec<_>, Vec<_>) = failed.partition(|it| it.peer.is_some());
    let mut groups = BTreeMap::<_, Vec<Failed>>::new();
    for failed in singles {
        let text = failed.predicate().unwrap_or(failed.message);
        groups.entry((failed.check, text)).or_default().push(failed);
    }
    let merge = |group: Vec<Failed>| {
        let nodes = group.iter().map(|it| it.node.to_owned()).collect();
        let message = match group[0].predicate().filter(|_| group.len() > 1) {
            Some(predicate) => format!("each of these nodes {predicate}"),
            None => group[0].message.to_owned(),
        };
        group[0].to_failure(nodes, message)
    };
    let mut causes = Vec::from_iter(groups.into_values().map(merge));
    causes.extend(group_pairs(pairs));
    causes.sort_by_key(|it| it.check);
    causes
}

/// Repeatedly takes the node that has failed with the most other nodes, along with its failures.
fn group_pairs(mut remaining: Vec<Failed>) -> Vec<CheckFailure> {
    let mut causes = Vec::new();
    loop {
        let mut partners = BTreeMap::<(CheckKind, &str), BTreeSet<&str>>::new();
        for failed in &remaining {
            for node in failed.nodes() {
                let others = failed.nodes().filter(|it| *it != node);
                partners
                    .entry((failed.check, node))
                    .or_default()
                    .extend(others);
            }
        }
        let worst = partners.into_iter().min_by_key(|(_, it)| Reverse(it.len()));
        let Some(((check, node), others)) = worst else {
            return causes;
        };
        let is_covered = |it: &mut Failed| it.check == check && it.nodes().any(|it| it == node);
        let covered = Vec::from_iter(remaining.extract_if(.., is_covered));
        // The node's own result has the more specific diagnosis.
        let example = *covered
            .iter()
            .find(|it| it.node == node)
            .unwrap_or(&covered[0]);
        causes.push(match others.len() {
            0 | 1 => example.to_failure(
                example.nodes().map(str::to_owned).collect(),
                example.message.to_owned(),
            ),
            count => example.to_failure(
                vec![node.to_owned()],
                format!(
                    "the check fails with {count} other nodes, for example: {}",
                    example.message
                ),
            ),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the nodes of each cause in a cluster of five, in which `fails` selects the pairs.
    fn blamed(fails: impl Fn(u8, u8) -> bool) -> Vec<String> {
        let result = |own, peer: u8| CheckResult {
            check: CheckKind::Connection,
            peer: Some(peer.to_string()),
            outcome: match fails(own, peer) {
                true => CheckOutcome::failed("lost", "fix"),
                false => CheckOutcome::Passed,
            },
        };
        let of =
            |own: u8| Vec::from_iter((1..=5).filter(|it| *it != own).map(|it| result(own, it)));
        let results: NodeResults = (1..=5).map(|own| (own.to_string(), of(own))).collect();
        let summary = count(&results)[0];
        assert_eq!(summary.passed + summary.failed, 20);
        find_causes(&results)
            .iter()
            .map(|it| it.nodes.join(","))
            .collect()
    }

    #[test]
    fn nodes_with_the_same_fault_share_one_cause() {
        let failure = |(node, message): (&str, &str)| {
            let result = CheckResult {
                check: CheckKind::Setup,
                peer: None,
                outcome: CheckOutcome::failed(message, "fix"),
            };
            (node.to_owned(), vec![result])
        };
        let failures = [
            ("a", "a is slow"),
            ("b", "b is slow"),
            ("c", "c is outdated"),
            ("n", "no space left"),
            ("o", "no space left"),
        ];
        let causes = find_causes(&failures.map(failure).into());
        let causes = causes.iter().map(|it| (it.nodes.join(","), &*it.message));
        assert_eq!(
            Vec::from_iter(causes),
            [
                ("c".to_owned(), "c is outdated"),
                ("a,b".to_owned(), "each of these nodes is slow"),
                ("n,o".to_owned(), "no space left"),
            ]
        );
    }

    #[test]
    fn failures_are_reported_once_at_the_node_or_pair_that_they_share() {
        assert_eq!(blamed(|_, _| false), [""; 0]);
        assert_eq!(blamed(|a, b| a == 3 || b == 3), ["3"]);
        assert_eq!(blamed(|_, b| b == 3), ["3"]);
        assert_eq!(blamed(|a, b| a * b == 2), ["1,2"]);
        assert_eq!(blamed(|a, b| a == 5 || b == 5 || a * b == 2), ["5", "1,2"]);
    }
}
