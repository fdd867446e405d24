//! Reduces the problems of all hosts to a list that has each cause once, for `overlay status
//! --cluster`, `overlay top` and the web UI.

use std::collections::{BTreeMap, BTreeSet};

use overlay_api::{
    overview::{Host, Overview},
    status::Problem,
};
use overlay_diagnostics::overview::{hidden_networks_warning, uncounted_packets_warning};
use overlay_primitives::{
    diagnostic::{ProblemCode, Subject},
    text::{name_list, visible},
};
use serde::Serialize;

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

/// Returns the hosts that did not respond, followed by the problems that the others report, and by
/// the faults that only their traffic reports show.
pub fn find_causes(overview: &Overview) -> Vec<Cause> {
    let hosts = &overview.hosts;
    let silent = BTreeSet::from_iter(
        hosts
            .iter()
            .filter(|it| it.is_silent())
            .map(|it| it.name.as_str()),
    );
    let (mut causes, mut reported, mut warnings) = (Vec::new(), Vec::new(), Vec::new());
    for host in hosts {
        let at_host = |problem| Cause {
            problem,
            hosts: vec![host.name.clone()],
        };
        causes.extend(host.silence.clone().map(at_host));
        let Some(report) = &host.report else {
            continue;
        };
        let problems = report.problems.iter().chain(&report.load.limit);
        reported.extend(problems.map(|it| (host.name.as_str(), it)));
        let missed = report.traffic.as_ref().map_or(0, |it| it.missed_per_second);
        warnings.extend(uncounted_packets_warning(&host.name, missed).map(at_host));
    }
    causes.extend(group_equal(&without_mirrored(&reported)));
    causes.extend(unexplained_links(hosts, &silent));
    causes.extend(warnings);
    if hosts
        .iter()
        .flat_map(|it| &it.report)
        .any(|it| it.traffic.is_some())
    {
        let hidden = hidden_networks_warning(&overview.networks);
        causes.extend(hidden.map(|problem| Cause {
            problem,
            hosts: Vec::new(),
        }));
    }
    causes
}

/// Returns the blocked links for which neither end reports a cause yet. A link shows a fault sooner
/// than the hosts' problems do. Each pair of hosts appears once.
fn unexplained_links(hosts: &[Host], silent: &BTreeSet<&str>) -> Vec<Cause> {
    let reports = || {
        hosts
            .iter()
            .filter_map(|it| Some((it.name.as_str(), it.report.as_ref()?)))
    };
    let mut known = BTreeSet::new();
    for (host, report) in reports() {
        for problem in &report.problems {
            let peers = problem.subjects.iter().map(|it| it.name.as_str());
            known.extend(peers.map(|peer| (&problem.code, host.min(peer), host.max(peer))));
        }
    }
    let mut causes = Vec::new();
    for (host, report) in reports() {
        for link in report.traffic.iter().flat_map(|it| &it.links) {
            let peer = link.peer.as_str();
            if let Some(problem) = link.blocked.as_ref().filter(|_| !silent.contains(peer))
                && known.insert((&problem.code, host.min(peer), host.max(peer)))
            {
                causes.push(Cause {
                    problem: problem.clone(),
                    hosts: vec![host.to_owned()],
                });
            }
        }
    }
    causes
}

/// A problem and the host that reports it.
type Reported<'a> = (&'a str, &'a Problem);

/// A host with a faulty link reports all of its peers, and each peer reports only that host. A host
/// that cannot send to a peer looks like a firewall to that peer. This function removes the reports
/// of the peers.
fn without_mirrored<'a>(reported: &[Reported<'a>]) -> Vec<Reported<'a>> {
    let (blocked, mut covered) = (ProblemCode::PATH_BLOCKED, BTreeSet::new());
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
    let cannot_send = [
        ProblemCode::PEER_ROUTE_MISSING,
        ProblemCode::PEER_DEVICE_UNSUPPORTED,
        ProblemCode::XFRM_DISABLED,
    ];
    for (host, problem) in reported
        .iter()
        .filter(|(_, it)| cannot_send.contains(&it.code))
    {
        covered.extend(
            problem
                .subjects
                .iter()
                .map(|it| (&blocked, *host, Some(&*it.name))),
        );
    }
    let is_mirrored = |(host, problem): &Reported<'a>| match path_peers(problem) {
        [peer] => [Some(*host), None]
            .iter()
            .any(|it| covered.contains(&(&problem.code, &*peer.name, *it))),
        _ => false,
    };
    reported
        .iter()
        .copied()
        .filter(|it| !is_mirrored(it))
        .collect()
}

/// Merges identical problems. If several hosts report the path to one peer, that peer has the fault.
fn group_equal<'a>(reported: &[Reported<'a>]) -> Vec<Cause> {
    let (mut groups, mut positions) = (Vec::<(&Problem, Vec<&str>)>::new(), BTreeMap::new());
    for &(host, problem) in reported {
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
    let codes = [
        ProblemCode::PATH_BLOCKED,
        ProblemCode::PATH_MTU_TOO_SMALL,
        ProblemCode::GOSSIP_BLOCKED,
        ProblemCode::NODE_UNREACHABLE,
    ];
    match codes.contains(&problem.code) {
        true => &problem.subjects,
        false => &[],
    }
}

#[cfg(test)]
mod tests {
    use overlay_api::status::Severity;

    use super::*;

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
        let causes = group_equal(&without_mirrored(&Vec::from_iter(
            problems.iter().map(|(host, it)| (*host, it)),
        )));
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
    fn host_without_a_route_is_not_mistaken_for_a_firewall_by_its_peer() {
        let problem = |code, peer| Problem {
            severity: Severity::Error,
            code,
            subjects: vec![Subject::node(peer)],
            message: String::new(),
            remedy: String::new(),
        };
        let (no_route, blocked) = (
            problem(ProblemCode::PEER_ROUTE_MISSING, "a"),
            problem(ProblemCode::PATH_BLOCKED, "c"),
        );
        let kept = without_mirrored(&[("a", &blocked), ("b", &blocked), ("c", &no_route)]);
        assert_eq!(kept, [("b", &blocked), ("c", &no_route)]);
    }

    #[test]
    fn unrelated_faults_on_paths_stay_separate() {
        assert_eq!(blamed(&[("a", &["b"]), ("b", &["a"])]), ["a", "b"]);
        assert_eq!(blamed(&[("c", &["a", "b"]), ("d", &["c"])]), ["c", "d"]);
    }
}
