//! `overlay doctor`: runs the host checks of [`overlay_doctor`] and prints the results with
//! remedies.

use std::time::Duration;

use overlay_dataplane::desired::DataPlaneSettings;
use overlay_doctor::{
    Check, Verdict,
    check::passed_check,
    evaluate::evaluate,
    gather::gather,
    keys::check_keys,
    paths::check_data_path,
    ports::{self, Ports},
};
use overlay_storage::{Directories, last_desired::LastDesired, membership::MembershipFiles};

use super::{CliError, Context, Format, FormatArguments, Outcome, docker::DockerCommands, table};

/// Limits how long a hung agent can delay the command.
const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn run(
    context: Context,
    directories: &Directories,
    arguments: &FormatArguments,
    docker: &dyn DockerCommands,
) -> Result<Outcome, CliError> {
    // If a data plane has been applied, check its port and VTEPs instead of the defaults.
    let last = match LastDesired::read(&directories.run) {
        // Only root can read the file with the last applied data plane, so treat it as missing for
        // other users.
        Err(_) if !rustix::process::geteuid().is_root() => None,
        last => last?,
    };
    let desired = last.map(|last| last.desired()).transpose()?;
    let mut networks = desired.iter().flat_map(|desired| desired.networks.values());
    let encrypted = networks.any(|network| network.encrypted);
    let all_peers_use_udp = desired.as_ref().is_some_and(|desired| {
        let peers = desired.peers.values();
        let mut encrypted_peers = peers.filter(|peer| !peer.sas.is_empty()).peekable();
        encrypted_peers.peek().is_some() && encrypted_peers.all(|peer| peer.udp.is_some())
    });
    let peers = desired.iter().flat_map(|desired| desired.peers.values());
    let peers: Vec<_> = peers.map(|peer| peer.vtep).collect();
    let (settings, vteps) = match desired {
        Some(desired) => (desired.settings, desired.node.vteps),
        None => (DataPlaneSettings::default(), Vec::new()),
    };
    let mut findings = gather(directories, &settings, &vteps, &peers, encrypted).await;
    findings.tuning.esp_in_udp |= all_peers_use_udp;
    // The agent's own test decides the path, and the agent may have unloaded a faulty module since.
    if encrypted && let Ok(status) = context.client.within(AGENT_TIMEOUT).detailed_status().await {
        findings.esp_offload = status.encryption.offload.or(findings.esp_offload);
    }
    let mut checks = evaluate(&findings);
    // Skip the data path check if the agent is not running or this host is not in a cluster.
    let client = context.client.within(AGENT_TIMEOUT);
    if let Ok(peers) = client.peers().await {
        checks.push(check_data_path(&peers));
        if let Ok(status) = client.status().await {
            checks.extend(check_keys(status.problems));
        }
    }
    checks.extend(docker.check());
    // The membership files are readable only by root. Without them, fall back to the ports of the
    // applied data plane or to the defaults.
    let member = MembershipFiles::new(&directories.state).load();
    let ports = match member {
        Ok(Some(member)) => Ports::from(&member.view),
        _ => Ports::from(&settings),
    };
    match arguments.format {
        Format::Json => {
            let checks = [&checks[..], &port_checks(&ports)].concat();
            println!("{}", serde_json::to_string_pretty(&checks)?);
        }
        Format::Table => print!("{}{}", render(&checks), render_ports(&ports)),
    }
    let passed = checks.iter().all(|check| check.verdict != Verdict::Fail);
    Ok(Outcome::success_if(passed))
}

/// Returns one check for each port that firewalls must allow. These checks always pass, because
/// this host alone cannot test whether a port is open.
fn port_checks(ports: &Ports) -> Vec<Check> {
    ports::required_ports(ports)
        .map(|(port, purpose)| passed_check("open between nodes", format!("{port}: {purpose}")))
        .collect()
}

fn render_ports(ports: &Ports) -> String {
    let rows = ports::required_ports(ports).map(|(port, purpose)| [port, purpose.into()]);
    table::render_titled(
        "Firewalls must allow this traffic between all nodes, in both directions",
        ["OPEN", "FOR"],
        rows,
    )
}

fn render(checks: &[Check]) -> String {
    let rows = checks.iter().map(|check| {
        let verdict = match check.verdict {
            Verdict::Ok => "ok",
            Verdict::Warn => "WARN",
            Verdict::Fail => "FAIL",
        };
        [verdict.into(), check.check.into(), check.detail.clone()]
    });
    let mut text = table::render_titled("Checks", ["RESULT", "CHECK", "FOUND"], rows);
    for check in checks {
        if let Some(remedy) = &check.remedy {
            text += &format!("{}: {}\n  remedy: {remedy}\n", check.check, check.detail);
        }
    }
    text
}
