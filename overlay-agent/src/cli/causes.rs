//! Reduces the problems of all hosts to a list that has each cause once, for `overlay status
//! --cluster`, `overlay top` and the web UI.

use std::collections::{BTreeMap, BTreeSet};

use overlay_core::{
    diagnostic::{ProblemCode, Subject},
    text::visible,
};
use serde::Serialize;

use crate::{
    api::{overview::Host, status::Problem},
    name_list,
};

/// Maximum number of host names listed for a problem that several hosts share.
const MAX_LISTED_HOSTS: usize = 3;

/// A problem of the cluster.
#[derive(Debug, Serialize)]
pub struct Cause {
    #[serde(flatten)]
    pub problem: Problem,
    /// The hosts at which to look for the fault.
    pub hosts: Vec<String>,
}

/// Returns the hosts that did not respond, followed by the problems that the others report.
pub fn find_causes(hosts: &[Host]) -> Vec<Cause> {
    let reported = hosts.iter().flat_map(|host| {
        let problems = host.report.iter();
        let problems = problems.flat_map(|it| it.problems.iter().chain(&it.load.limit));
        problems.map(|problem| (host.name.as_str(), problem))
    });
    let silent = hosts.iter().filter_map(|host| {
        Some(Cause {
            problem: host.silence.clone()?,
            hosts: vec![host.name.clone()],
        })
    });
    silent.chain(merge(&Vec::from_iter(reported))).collect()
}

/// Merges identical problems, and attributes a fault on several paths to the host that they share.
fn merge<'a>(reported: &[(&'a str, &'a Problem)]) -> Vec<Cause> {
    // A host with a faulty link reports all of its peers, and each peer reports only that host.
    let mut covered = BTreeSet::new();
    for (host, problem) in reported.iter().filter(|(_, it)| path_peers(it).len() > 1) {
        let peers = path_peers(problem);
        let is_truncated = peers.len() == Subject::MAX_NODES;
        covered.extend(is_truncated.then_some((&problem.code, *host, None)));
        covered.extend(
            peers
                .iter()
                .map(|it| (&problem.code, *host, Some(&*it.name))),
        );
    }
    let (mut groups, mut positions) = (Vec::<(&Problem, Vec<&str>)>::new(), BTreeMap::new());
    for &(host, problem) in reported {
        if let [peer] = path_peers(problem)
            && [Some(host), None]
                .iter()
                .any(|it| covered.contains(&(&problem.code, &*peer.name, *it)))
        {
            continue;
        }
        let key = (&problem.code, &problem.message, &problem.remedy);
        let position = *positions.entry(key).or_insert(groups.len());
        match groups.get_mut(position) {
            Some((_, hosts)) => hosts.push(host),
            None => groups.push((problem, vec![host])),
        }
    }
    let describe = |(problem, reporters): (&'a Problem, Vec<&'a str>)| {
        let names = name_list::abbreviate(&reporters, MAX_LISTED_HOSTS);
        Cause {
            problem: Problem {
                message: format!("on {names}: {}", visible::escape_line(&problem.message)),
                remedy: visible::escape_line(&problem.remedy).into_owned(),
                ..problem.clone()
            },
            hosts: match path_peers(problem) {
                [peer] if reporters.len() > 1 => vec![peer.name.clone()],
                _ => reporters.into_iter().map(str::to_owned).collect(),
            },
        }
    };
    groups.into_iter().map(describe).collect()
}

/// Returns the nodes at the far ends if `problem` is a fault of paths, and otherwise nothing.
fn path_peers(problem: &Problem) -> &[Subject] {
    match [ProblemCode::PATH_BLOCKED, ProblemCode::PATH_MTU_TOO_SMALL].contains(&problem.code) {
        true => &problem.subjects,
        false => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::status::Severity;

    /// Each report has a host and the peers to which its paths are too narrow. Returns the hosts of
    /// each cause.
    fn blamed(reports: &[(&str, &[&str])]) -> Vec<String> {
        let problem = |peers: &[&str]| Problem {
            severity: Severity::Error,
            code: ProblemCode::PATH_MTU_TOO_SMALL,
            subjects: Subject::nodes(peers),
            message: format!("packets to {peers:?} are lost"),
            remedy: String::new(),
        };
        let problems = Vec::from_iter(reports.iter().map(|(host, peers)| (*host, problem(peers))));
        let causes = merge(&Vec::from_iter(
            problems.iter().map(|(host, it)| (*host, it)),
        ));
        causes.iter().map(|it| it.hosts.join(",")).collect()
    }

    #[test]
    fn fault_on_the_paths_of_one_host_is_reported_once_at_that_host() {
        let peers: [(&str, &[&str]); 2] = [("a", &["c"]), ("b", &["c"])];
        assert_eq!(blamed(&peers), ["c"]);
        assert_eq!(blamed(&[peers[0], peers[1], ("c", &["a", "b"])]), ["c"]);

        let many = Vec::from_iter((0..40).map(|it| it.to_string()));
        let many = Vec::from_iter(many.iter().map(String::as_str));
        let mut reports = Vec::from_iter(many.iter().map(|it| (*it, &["c"][..])));
        reports.push(("c", &many));
        assert_eq!(blamed(&reports), ["c"]);
    }

    #[test]
    fn unrelated_faults_on_paths_stay_separate() {
        assert_eq!(blamed(&[("a", &["b"]), ("b", &["a"])]), ["a", "b"]);
        assert_eq!(blamed(&[("c", &["a", "b"]), ("d", &["c"])]), ["c", "d"]);
    }
}
