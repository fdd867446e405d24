//! Finds the hosts that have not learned of an eviction, and therefore still trust the evicted node.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use overlay_api::{
    event::Event,
    overview::{HostReport, OverviewQuery},
};
use overlay_primitives::diagnostic::EventCode;

use super::{CliError, Context};

/// How long a responding host may take to learn of the eviction.
const TIMEOUT: Duration = Duration::from_secs(5);
/// How long this manager may take to report the eviction itself.
const BUSY_MANAGER_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Names the hosts that do not confirm the eviction of `evicted`. Hosts learn of evictions in order,
/// so `evicted` is the last node that the command has evicted.
///
/// The eviction has already succeeded, so a failed query is only a warning.
pub async fn warn_about_uninformed_hosts(
    context: &mut Context,
    evicted: &str,
) -> Result<(), CliError> {
    let started = Instant::now();
    let (mut informed, mut first_epoch) = (BTreeSet::new(), None);
    let uninformed = loop {
        let overview = match context.client.overview(&OverviewQuery::default()).await {
            Ok(overview) => overview,
            Err(error) => {
                return Ok(context.terminal.eprint_line(format!(
                    "Cannot check which hosts have learned of the eviction: {error}. Run `overlay \
                     status --cluster` on a manager to find the hosts that do not respond."
                ))?);
            }
        };
        let epoch = *first_epoch.get_or_insert(overview.epoch.number);
        let mut hosts = overview.hosts;
        for host in &hosts {
            if (host.report.as_ref()).is_some_and(|it| has_learned(it, evicted, epoch)) {
                informed.insert(host.name.clone());
            }
        }
        hosts.retain(|host| host.name != evicted && !informed.contains(&host.name));
        let is_rest_silent = hosts.iter().all(|host| host.report.is_none());
        if is_finished(started.elapsed(), !informed.is_empty(), is_rest_silent) {
            break Vec::from_iter(hosts.into_iter().map(|host| host.name));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    if !uninformed.is_empty() {
        context.terminal.eprint_line(format!(
            "These hosts have not confirmed that they know of the eviction: {}. An evicted node can \
             exchange traffic with such a host until the host's agent runs and reaches a manager. \
             Start or reconnect those agents, or block the evicted node in the hosts' firewalls.",
            uninformed.join(", ")
        ))?;
    }
    Ok(())
}

/// Returns whether the wait is over. This manager knows of the eviction, so an overview without any
/// confirmation only shows that the manager is busy.
fn is_finished(elapsed: Duration, has_confirmation: bool, is_rest_silent: bool) -> bool {
    match has_confirmation {
        true => is_rest_silent || elapsed >= TIMEOUT,
        false => elapsed >= BUSY_MANAGER_TIMEOUT,
    }
}

/// Returns whether a host's report shows the removal of `evicted`. A report has only the latest
/// events, so an epoch after `epoch`, which was current after the eviction, is also proof.
fn has_learned(report: &HostReport, evicted: &str, epoch: u32) -> bool {
    report.epoch > epoch || is_removed(&report.events, evicted)
}

/// Returns whether the newest of `events` about the membership of `node` is its removal.
fn is_removed(events: &[Event], node: &str) -> bool {
    let codes = [EventCode::NODE_JOINED, EventCode::NODE_REMOVED];
    let mut events = events.iter();
    let newest = events.find(|event| event.name == node && codes.contains(&event.code));
    newest.is_some_and(|event| event.code == EventCode::NODE_REMOVED)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn overview_in_which_even_this_manager_is_silent_is_repeated() {
        assert!(!is_finished(TIMEOUT, false, true));
        assert!(is_finished(BUSY_MANAGER_TIMEOUT, false, true));
        assert!(is_finished(Duration::ZERO, true, true));
        assert!(!is_finished(Duration::ZERO, true, false));
    }

    #[test]
    fn removal_of_an_earlier_node_with_the_same_name_is_no_proof() {
        let event = |name: &str, code: EventCode| -> Event {
            let event = json!({
                "sequence": 1, "time": "2027-01-01T00:00:00Z", "kind": "node", "action": "",
                "name": name, "code": code,
            });
            serde_json::from_value(event).unwrap()
        };
        let events = [
            event("n2", EventCode::NODE_REMOVED),
            event("n3", EventCode::NODE_JOINED),
            event("n3", EventCode::NODE_REMOVED),
        ];
        let removed = ["n2", "n3", "n4"].map(|node| is_removed(&events, node));
        assert_eq!(removed, [true, false, false]);
    }
}
