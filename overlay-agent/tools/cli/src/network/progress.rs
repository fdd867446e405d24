//! Confirms the change of a network, and shows its progress on standard error.

use std::{collections::BTreeSet, time::Duration};

use anyhow::anyhow;
use overlay_api::{
    Code,
    client::ApiClient,
    network_change::{ChangePhase, DelayedNode, NetworkChangeRequest, NetworkChangeStatus},
};
use overlay_primitives::text::visible::escape_line;
use tokio::time::{Instant, sleep};

use super::{CliError, join_with_commas};
use crate::Terminal;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a phase may take before the nodes that delay it are shown.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// How long a running node may delay an encryption before the command offers to cut it off.
const CUT_OFF_HINT_DELAY: Duration = Duration::from_secs(15);
/// How long the agent or the managers may be unavailable, for example during a restart.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Shows what `request` cannot do, and asks before it closes anything.
pub async fn confirm(
    client: &ApiClient,
    terminal: &mut Terminal,
    network: &str,
    request: &mut NetworkChangeRequest,
    yes: bool,
) -> Result<(), CliError> {
    let preview = client.preview_network_change(network, request).await?;
    let closed = preview
        .closed
        .iter()
        .map(|it| format!("The change closes {it}."));
    for line in preview.notes.iter().cloned().chain(closed) {
        terminal.eprint_line(escape_line(&format!("{network}: {line}")))?;
    }
    if !preview.closed.is_empty() && !request.dry_run {
        let warning = format!("This will close ports or disconnect hosts in network {network}.");
        terminal.confirm(yes, &warning)?;
        request.force = true;
    }
    Ok(())
}

/// Sends `request`, and waits until the managers have finished it or `timeout` has passed.
pub async fn change(
    client: &ApiClient,
    terminal: &mut Terminal,
    network: &str,
    request: &NetworkChangeRequest,
    timeout: Option<Duration>,
) -> Result<(), CliError> {
    let started = Instant::now();
    let mut status = client.change_network(network, request).await?;
    let (mut shown, mut phase_started, mut last_response) = (BTreeSet::new(), started, started);
    let mut requested = status.id.clone();
    let mut show = |terminal: &mut Terminal, line: String| match shown.insert(line.clone()) {
        true => terminal.eprint_line(escape_line(&line)),
        false => Ok(()),
    };
    while status.phase.is_active() {
        show(terminal, describe_phase(&status))?;
        if phase_started.elapsed() >= QUIET_TIME {
            for line in describe_delays(network, &status, phase_started.elapsed()) {
                show(terminal, line)?;
            }
        }
        if timeout.is_some_and(|it| started.elapsed() >= it) {
            let nodes = join_with_commas(main_delays(&status).iter().map(|it| &it.name));
            let nodes = if nodes.is_empty() {
                "the nodes"
            } else {
                &nodes
            };
            return Err(unfinished(network, &format!("it still waits for {nodes}")));
        }
        sleep(POLL_INTERVAL).await;
        match client.network_change(network).await {
            // A later request has extended the change.
            Ok(next) if next.id == status.id || (!status.dry_run && includes(&next, &status)) => {
                last_response = Instant::now();
                if next.phase != status.phase {
                    phase_started = last_response;
                }
                status = next;
                // The later request may have replaced a failed one. A repeated request changes
                // nothing if the network has the settings.
                if status.phase == ChangePhase::Done && status.id != requested {
                    status = client.change_network(network, request).await?;
                    requested.clone_from(&status.id);
                }
            }
            Ok(_) => {
                return Err(CliError::Runtime(anyhow!(
                    "another request or a restore has replaced the change of network {network}: \
                     run the command again"
                )));
            }
            Err(error) if error.code() == Some(Code::NotFound) => return Err(error.into()),
            Err(error) if last_response.elapsed() >= OUTAGE_TIMEOUT => {
                return Err(unfinished(
                    network,
                    &format!("its progress is unknown ({error})"),
                ));
            }
            Err(_) => show(terminal, "  Waiting for the managers.".into())?,
        }
    }
    if status.phase == ChangePhase::Failed {
        for failure in &status.failures {
            terminal.eprint_line(escape_line(&format!("  {failure}")))?;
        }
        return Err(CliError::Runtime(anyhow!(
            "network {network} is unchanged, for the reasons above: correct them, and run the \
             command again"
        )));
    }
    if status.dry_run {
        terminal.eprint_line("The check has passed. Nothing was changed.")?;
    } else if request.encrypted == Some(true) {
        terminal.eprint_line(escape_line(&describe_encrypted(network, &status)))?;
    }
    Ok(())
}

/// Whether the change `next` continues `current`.
fn includes(next: &NetworkChangeStatus, current: &NetworkChangeStatus) -> bool {
    next.id.is_some() && !next.dry_run && next.encrypts >= current.encrypts
}

fn unfinished(network: &str, reason: &str) -> CliError {
    CliError::Runtime(anyhow!(
        "the change of network {network} has not finished, and {reason}: the managers continue \
         it; run the command again to see its progress"
    ))
}

fn describe_phase(status: &NetworkChangeStatus) -> String {
    match status.phase {
        ChangePhase::Checking if !status.encrypts => {
            "Checking the new settings on the network's nodes."
        }
        ChangePhase::Checking if status.dry_run => {
            "Checking that the network's nodes can encrypt and reach each other."
        }
        ChangePhase::Checking => {
            "Step 1 of 3: checking that the network's nodes can encrypt and reach each other."
        }
        ChangePhase::Sending => "Step 2 of 3: the nodes start to encrypt.",
        _ => "Step 3 of 3: the nodes stop accepting cleartext.",
    }
    .to_owned()
}

/// Returns the nodes that are down if there are any, because the other nodes wait for them.
fn main_delays(status: &NetworkChangeStatus) -> Vec<&DelayedNode> {
    let is_any_down = status.delayed.iter().any(|it| it.down);
    Vec::from_iter(status.delayed.iter().filter(|it| it.down == is_any_down))
}

fn describe_delays(network: &str, status: &NetworkChangeStatus, waited: Duration) -> Vec<String> {
    let shown = main_delays(status);
    let is_any_down = shown.iter().any(|it| it.down);
    let describe = |it: &&DelayedNode| format!("  Waiting for {}: {}.", it.name, it.reason);
    let mut lines = Vec::from_iter(shown.iter().map(describe));
    let is_checking = status.phase == ChangePhase::Checking;
    let is_stuck =
        is_any_down || (!is_checking && waited >= CUT_OFF_HINT_DELAY && !shown.is_empty());
    if is_stuck && status.encrypts && !status.dry_run {
        let names = Vec::from_iter(shown.iter().map(|it| it.name.as_str())).join(",");
        lines.push(format!(
            "  The change continues after Ctrl-C. To finish it now, run `overlay network update \
             --encrypted --cut-off {names} {network}`."
        ));
        lines.extend(is_checking.then(|| {
            format!("  To cancel it, run `overlay network update --opt encrypted=false {network}`.")
        }));
    }
    lines
}

fn describe_encrypted(network: &str, status: &NetworkChangeStatus) -> String {
    match &status.cut_off[..] {
        [] => format!("Network {network} is encrypted on every node."),
        nodes => format!(
            "Network {network} is encrypted, except on the nodes that were cut off: {}. Such a node \
             sends cleartext, which all other nodes drop, until its agent reaches a manager.",
            join_with_commas(nodes)
        ),
    }
}
