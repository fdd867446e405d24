//! Counts the results of a connectivity test, and reports each cause of failures once.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use overlay_api::connectivity::{CheckFailure, CheckKind, CheckSummary};

use super::{CheckOutcome, CheckResult};

/// The results of each node, by the node's name.
pub type NodeResults = BTreeMap<String, Vec<CheckResult>>;

fn each_result(results: &NodeResults) -> impl Iterator<Item = (&str, &CheckResult)> {
    (results.iter()).flat_map(|(node, all)| all.iter().map(move |it| (node.as_str(), it)))
}

pub fn count(results: &NodeResults) -> Vec<CheckSummary> {
    let mut counts = BTreeMap::new();
    for result in results.values().flatten() {
        let check = result.check;
        let summary = (counts.entry(check)).or_insert(CheckSummary {
            check,
            passed: 0,
            failed: 0,
            skipped: 0,
        });
        match result.outcome {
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
    code: Option<&'a str>,
}

impl<'a> Failed<'a> {
    fn nodes(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        [self.node].into_iter().chain(self.peer)
    }

    /// Returns the rest of a message that starts with the node's name.
    fn predicate(&self) -> Option<&'a str> {
        self.message.strip_prefix(self.node)?.strip_prefix(' ')
    }

    /// Returns the message without a leading node name.
    fn text(&self) -> &'a str {
        self.predicate().unwrap_or(self.message)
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

/// Lists the causes. The failed pairs that share a node are reported once, for that node.
/// Failures of single nodes are merged if they have the same cause.
pub fn find_causes(results: &NodeResults) -> Vec<CheckFailure> {
    let failed = each_result(results).filter_map(|(node, it)| match &it.outcome {
        CheckOutcome::Failed {
            message,
            remedy,
            code,
        } => Some(Failed {
            check: it.check,
            node,
            peer: it.peer.as_deref(),
            message,
            remedy,
            code: code.as_deref(),
        }),
        _ => None,
    });
    let (pairs, singles): (Vec<_>, Vec<_>) = failed.partition(|it| it.peer.is_some());
    let mut causes = group_singles(&singles);
    causes.extend(group_pairs(pairs));
    causes.sort_by_key(|it| it.check);
    causes
}

/// Merges the failures of single nodes by their codes. A failure without a code joins those that
/// have the same text.
fn group_singles(singles: &[Failed]) -> Vec<CheckFailure> {
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    enum Cause<'a> {
        Code(&'a str),
        Text(&'a str),
    }
    let coded = singles
        .iter()
        .filter_map(|it| Some(((it.check, it.text()), it.code?)));
    let codes: BTreeMap<_, _> = coded.collect();
    let mut groups = BTreeMap::<_, Vec<Failed>>::new();
    for &failed in singles {
        let (check, text) = (failed.check, failed.text());
        let code = failed.code.or_else(|| codes.get(&(check, text)).copied());
        let cause = code.map_or(Cause::Text(text), Cause::Code);
        groups.entry((check, cause)).or_default().push(failed);
    }
    let merge = |group: Vec<Failed>| {
        let (first, count) = (group[0], group.len());
        let is_uniform = group.iter().all(|it| it.text() == first.text());
        let message = match first.predicate() {
            _ if !is_uniform => format!(
                "the check fails on {count} nodes, for example: {}",
                first.message
            ),
            Some(predicate) if count > 1 => format!("each of these nodes {predicate}"),
            _ => first.message.to_owned(),
        };
        first.to_failure(group.iter().map(|it| it.node.to_owned()).collect(), message)
    };
    groups.into_values().map(merge).collect()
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
    fn failures_with_one_code_are_merged_and_those_of_release_0_5_join_by_text() {
        let failure = |(node, outcome): (&str, CheckOutcome)| {
            let result = CheckResult {
                check: CheckKind::Egress,
                peer: None,
                outcome,
            };
            (node.to_owned(), vec![result])
        };
        let coded =
            |code: &str, message: &str| CheckOutcome::failed_with_code(Some(code), message, "fix");
        let released = r#"{"failed":{"message":"y is silent","remedy":"fix"}}"#;
        let failures = [
            ("a", coded("no_response", "x is silent")),
            ("b", coded("no_response", "y is silent")),
            ("c", serde_json::from_str(released).unwrap()),
            ("d", coded("refused", "x refuses")),
        ];
        let causes = find_causes(&failures.map(failure).into());
        let causes = causes.iter().map(|it| (it.nodes.join(","), &*it.message));
        assert_eq!(
            Vec::from_iter(causes),
            [
                (
                    "a,b,c".to_owned(),
                    "the check fails on 3 nodes, for example: x is silent"
                ),
                ("d".to_owned(), "x refuses"),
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
