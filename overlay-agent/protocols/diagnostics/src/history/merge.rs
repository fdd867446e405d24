//! Combines the history reports of several hosts. The reports are not trusted.

use std::{cmp::Reverse, time::Duration};

use overlay_api::{
    Time,
    history::{ContainerHistory, Failure, History, HistoryPoint, HostHistory},
    status::Problem,
};
use overlay_primitives::diagnostic::{ProblemCode, Subject};

use super::{HistoryReport, Period};

/// Maximum number of containers in the merged history.
const MAX_CONTAINERS: usize = 200;

/// Merges the reports for the `seconds` before `time`. Each report follows its host's name.
pub fn merge(seconds: u32, time: Time, reports: Vec<(String, HistoryReport)>) -> History {
    let period = Period::new(seconds);
    let mut history = History {
        time,
        step_seconds: period.step_seconds,
        points: vec![None; period.points],
        hosts: Vec::new(),
        containers: Vec::new(),
        failures: Vec::new(),
        problems: Vec::new(),
    };
    for (node, mut report) in reports {
        report.points.resize(period.points, None);
        for (sum, point) in history.points.iter_mut().zip(&report.points) {
            if let Some(point) = point {
                add(sum.get_or_insert_default(), point);
            }
        }
        let containers = report.containers.into_iter();
        history
            .containers
            .extend(containers.map(|it| ContainerHistory {
                node: node.clone(),
                ..it
            }));
        for failure in report.failures {
            let age = Duration::from_secs(failure.age_seconds.into());
            history.failures.push(Failure {
                key: failure.key,
                node: node.clone(),
                count: failure.count,
                last_seen: Time(time.0.saturating_sub(age)),
            });
        }
        history
            .problems
            .extend(report.omits_failures.then(|| omission(&node)));
        let rate = |it: HistoryPoint| {
            (it.sent_bytes_per_second).saturating_add(it.received_bytes_per_second)
        };
        history.hosts.push(HostHistory {
            name: node,
            covered_seconds: report.covered_seconds,
            total: report.total,
            bytes_per_second: report.points.iter().map(|it| it.map(rate)).collect(),
        });
    }
    let containers = &mut history.containers;
    containers.sort_by_key(|it| Reverse(it.sent_bytes.saturating_add(it.received_bytes)));
    containers.truncate(MAX_CONTAINERS);
    (history.failures).sort_by_key(|it| Reverse((it.last_seen, it.count)));
    history
}

fn add(sum: &mut HistoryPoint, point: &HistoryPoint) {
    for (sum, more) in [
        (&mut sum.sent_bytes_per_second, point.sent_bytes_per_second),
        (
            &mut sum.received_bytes_per_second,
            point.received_bytes_per_second,
        ),
        (&mut sum.dropped, point.dropped),
        (&mut sum.denied, point.denied),
        (&mut sum.failed, point.failed),
    ] {
        *sum = sum.saturating_add(more);
    }
}

fn omission(node: &str) -> Problem {
    Problem::of(
        ProblemCode::FLOWS_TRUNCATED,
        format!("{node} had more different failures than its history lists"),
    )
    .with_remedy("choose a shorter period, or run `overlay flows` to see the current ones")
    .with_subjects([Subject::node(node)])
}
