//! `overlay status`: shows whether this node's traffic is encrypted, and lists problems with their
//! remedies.

use std::time::Duration;

use overlay_api::{
    Time,
    status::{DetailedStatus, Encryption, EpochStatus, Problem, State},
};
use overlay_cluster::identity::Role;
use overlay_primitives::diagnostic::ProblemCode;

use super::{CliError, Context, Format, Outcome, human, listing::join_with_commas, table};

/// Kept short, so that the operator quickly learns that the agent is hung.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Query all hosts, list any that do not respond, and show which host is the bottleneck
    #[arg(long)]
    pub cluster: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    pub format: Format,
}

pub async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    let status = context
        .client
        .within(STATUS_TIMEOUT)
        .detailed_status()
        .await?;
    context.print(arguments.format, &status, || {
        render(&status, overlay_environment::clock::now())
    })?;
    let healthy = status.problems.iter().all(Problem::is_reminder)
        && status.encryption.closed.is_empty()
        && status.state == State::Member;
    Ok(Outcome::success_if(healthy))
}

fn render(status: &DetailedStatus, now: Time) -> String {
    let mut text = String::new();
    let mut row = |name, value: &str| text += &table::render_field(13, name, value);
    let cluster = status.cluster.map_or(String::new(), |id| id.to_string());
    let state = match status.state {
        State::Member => cluster.as_str(),
        State::NoCluster => {
            "none: create a cluster with `overlay init`, or join one with `overlay join`"
        }
        State::Locked => "locked: run `overlay unlock` to unlock this manager",
        State::Joining => "joining (this should take only a moment)",
        State::Stopped => "this node is a cluster member, but is not running",
        State::Evicted => {
            &format!("{cluster} (this node was removed from the cluster): join again as a new node")
        }
        State::Unknown => &format!("{cluster} (unknown state)"),
    };
    row("Cluster", state);
    if let Some(node) = &status.node {
        row(
            "Node",
            &format!(
                "{} ({}, index {}, {})",
                node.name,
                node.role,
                node.index,
                node.availability.name()
            ),
        );
    }
    if status.state == State::Member {
        row("Encryption", &describe_encryption(&status.encryption));
    }
    if let Some(offload) = status.encryption.offload {
        let source = status.encryption.copy_source.as_ref();
        let source = source.map(|it| format!(" ({it})")).unwrap_or_default();
        row("Offload", &(offload.describe() + &source));
    }
    if let Some(current) = &status.epoch {
        row("Epoch", &describe_epoch(current, now));
    }
    if let Some(managers) = &status.managers
        && status.state != State::Evicted
    {
        // Workers do not track the leader, and see only their own paths to the managers.
        let is_manager = status
            .node
            .as_ref()
            .is_some_and(|node| node.role == Role::Manager);
        let quorum = match (managers.quorum, is_manager, has_keys(status)) {
            (true, ..) => "",
            (false, false, _) => "; this node reaches NO QUORUM, so changes from here fail",
            (false, true, true) => {
                "; NO QUORUM: traffic continues, but the cluster state cannot be changed"
            }
            (false, true, false) => "; NO QUORUM: the cluster state cannot be changed",
        };
        let leader = match &managers.leader {
            Some(leader) => format!(", leader {leader}"),
            None if is_manager => ", no leader".into(),
            None => String::new(),
        };
        // A worker counts the managers that gossip reaches, even if its own paths to them are blocked.
        let route = match is_manager || managers.reachable == 0 {
            true => "",
            false => " directly or through other nodes",
        };
        row(
            "Managers",
            &format!(
                "{} of {} reachable{route}{leader}{quorum}",
                managers.reachable, managers.total
            ),
        );
        let nodes = &status.nodes;
        let mut others = String::new();
        for (number, word) in [(nodes.down, "down"), (nodes.drained, "drained")] {
            if number > 0 {
                others += &format!(", {number} {word}");
            }
        }
        row(
            "Nodes",
            &format!("{} of {} ready{others}", nodes.ready, nodes.total),
        );
        if !nodes.outdated.is_empty() {
            row(
                "Outdated",
                &format!(
                    "{}: until these nodes are upgraded, you cannot use services, subnets behind \
                     endpoints or network descriptions, endpoint labels are not shared between \
                     nodes, and cluster-wide queries get no data from these nodes",
                    nodes.outdated.join(", ")
                ),
            );
        }
        row(
            "Endpoints",
            &format!(
                "{} on this node, {} on other nodes",
                status.endpoints.local, status.endpoints.remote
            ),
        );
    }
    for route in &status.encryption.routes {
        row("Route", &super::route::status_line(route));
    }
    for endpoint in &status.published {
        let ports = join_with_commas(&endpoint.published);
        let kept = super::endpoint::describe_kept_ports(endpoint);
        let except = kept.map(|kept| format!(" ({kept})")).unwrap_or_default();
        row(
            "Published",
            &format!(
                "{ports} of {} in {}{except}",
                endpoint.name, endpoint.network
            ),
        );
    }
    for service in &status.published_services {
        let (name, ports) = (&service.name, join_with_commas(&service.published));
        row(
            "Published",
            &format!("{ports} of service {name} in {}", service.network),
        );
    }
    if let Some(vxlan) = &status.vxlan
        && !vxlan.shared_with.is_empty()
    {
        row(
            "VXLAN",
            &format!(
                "UDP {}, shared with {}",
                vxlan.port,
                vxlan.shared_with.join(", ")
            ),
        );
    }
    row("Agent", &format!("version {}", status.version));
    for peer in &status.encryption.closed {
        text += &format!("closed: {}: {}\n", peer.name, peer.why);
    }
    let mut drops = status.drops.iter().filter(|it| it.is_notable()).peekable();
    if drops.peek().is_some() {
        let rows = drops.map(|drop| {
            [
                drop.reason.clone(),
                drop.direction.clone(),
                drop.packets.to_string(),
                table::or_dash(drop.bytes.map(human::bytes)),
                drop.text.clone(),
            ]
        });
        text.push('\n');
        text += &table::render_columns(["DROPPED", "WHERE", "PACKETS", "BYTES", "MEANING"], rows);
    }
    text + &render_problems(&status.problems)
}

/// Whether this node has keys for a peer, and the secrets to create further keys.
fn has_keys(status: &DetailedStatus) -> bool {
    let lacks_secrets = |it: &Problem| it.code == ProblemCode::EPOCH_SECRETS_UNAVAILABLE;
    status.encryption.open > 0 && !status.problems.iter().any(lacks_secrets)
}

pub fn describe_epoch(epoch: &EpochStatus, now: Time) -> String {
    format!(
        "{}, {}, {} old; next rotation in {}",
        epoch.number,
        epoch.phase.name(),
        human::duration_lowercase(Duration::from_secs(epoch.age_seconds)),
        human::duration_lowercase(epoch.next_rotation.until(now))
    )
}

/// Renders the problems and their remedies under a heading. Returns an empty string if there are no
/// problems.
pub fn render_problems(problems: &[Problem]) -> String {
    let mut text = String::new();
    if !problems.is_empty() {
        text += "\nProblems:\n";
    }
    for problem in problems {
        text += &format!("{}: {}\n", problem.severity.name(), problem.message);
        if !problem.remedy.is_empty() {
            text += &format!("  remedy: {}\n", problem.remedy);
        }
    }
    text
}

fn describe_encryption(encryption: &Encryption) -> String {
    let Encryption {
        encrypted_networks,
        plain_networks,
        egress,
        peers,
        open,
        cleartext_stopped,
        ..
    } = encryption;
    let networks = human::pluralize(
        *encrypted_networks,
        "encrypted network",
        "encrypted networks",
    );
    let mut text = match (encrypted_networks, peers) {
        (0, _) => "no encrypted network has an endpoint on this node".to_owned(),
        (_, 0) => format!("{networks}, not shared with any other node"),
        (_, 1) if open == peers => format!("{networks}, the only peer is open"),
        _ if open == peers => format!("{networks}, all {peers} peers are open"),
        _ => format!(
            "{networks}, only {open} of {peers} peers are open; encrypted traffic to the other \
             peers is dropped"
        ),
    };
    if !plain_networks.is_empty() {
        text += &format!("; {}", plain_note(&plain_networks.join(", ")));
    }
    text += &egress_suffix(egress);
    if *cleartext_stopped > 0 {
        let packets =
            human::pluralize_u64(*cleartext_stopped, "cleartext packet", "cleartext packets");
        text += &format!("; {packets} blocked");
    }
    text
}

/// The part of the encryption summary that lists unencrypted networks.
pub(super) fn plain_note(networks: &str) -> String {
    format!("configured as NOT ENCRYPTED: {networks}")
}

/// The part of the encryption summary that lists encrypted networks with egress, including its
/// leading separator. Empty if there are no such networks.
pub(super) fn egress_suffix(networks: &[String]) -> String {
    match networks {
        [] => String::new(),
        _ => format!(
            "; configured with unencrypted egress: {}",
            networks.join(", ")
        ),
    }
}
