//! `overlay peers`: lists this node's peers with their encryption and data path status.

use overlay_api::{
    route::{Route, RouteReason},
    status::{NetworkKind, Peer, PeerPath},
};

use super::{
    CliError, Context, Outcome, filter_keys, human,
    listing::{ListOptions, join_with_commas},
    table::or_dash,
};

pub async fn run(context: &mut Context, listing: &ListOptions) -> Result<Outcome, CliError> {
    let filters = listing.filters.resolve(filter_keys::PEERS)?;
    let mut peers = context.client.peers().await?;
    peers.retain(|peer| {
        filters.matches("name", |part| peer.name.contains(part))
            && filters.matches("status", |status| peer.status.name() == status)
    });
    listing.print(
        context,
        &peers,
        |peer| peer.name.clone(),
        [
            "PEER",
            "STATUS",
            "ADDRESS",
            "TRANSPORT",
            "DEVICE",
            "MTU",
            "ENCRYPTION",
            "EPOCH",
            "SENT",
            "RECEIVED",
            "PATH",
            "LATENCY",
            "LOSS",
        ],
        |peer| {
            let encryption = match (&peer.closed, peer.epoch) {
                (Some(_), _) => "closed".to_owned(),
                (None, Some(_)) => human::pluralize(peer.lanes.into(), "SA", "SAs"),
                (None, None) => "–".to_owned(),
            };
            [
                peer.name.clone(),
                peer.status.name().into(),
                peer.vtep.to_string(),
                or_dash(describe_transport(peer)),
                or_dash(peer.device.as_ref()),
                or_dash(peer.path_mtu),
                encryption,
                or_dash(peer.epoch),
                human::bytes(peer.tx_bytes),
                human::bytes(peer.rx_bytes),
                describe_path(peer),
                worst_of_paths(peer, |path| path.latency_microseconds, human::millis),
                worst_of_paths(peer, |path| path.loss_percent, |loss| format!("{loss}%")),
            ]
        },
    )?;
    let mut outcome = Outcome::Success;
    for peer in &peers {
        if let Some(reason) = &peer.reason {
            context
                .terminal
                .eprint_line(format!("overlay: {} {reason}", peer.name))?;
        }
        if let Some(route) = peer.route.as_ref().filter(|it| it.has_no_path()) {
            outcome = Outcome::Problem;
            context.terminal.eprint_line(format!(
                "overlay: no path to {} ({}): run `overlay status` to see the remedy",
                peer.name, route.explanation
            ))?;
        }
        if let Some(why) = &peer.closed {
            outcome = Outcome::Problem;
            context.terminal.eprint_line(format!(
                "overlay: {} is closed (encrypted traffic is dropped): {why}",
                peer.name
            ))?;
        }
        for path in blocked_paths(peer) {
            outcome = Outcome::Problem;
            context.terminal.eprint_line(format!(
                "overlay: no response from {} on the path for {} networks: run `overlay status` \
                 to see why",
                peer.name,
                path.network.name()
            ))?;
        }
    }
    Ok(outcome)
}

/// Returns the transport of the encrypted traffic to `peer`, with the reason unless the route is
/// direct. Returns `None` if there is no such traffic.
fn describe_transport(peer: &Peer) -> Option<String> {
    let Route {
        transport, reason, ..
    } = peer.route.as_ref()?;
    let is_encrypted = peer.epoch.is_some()
        || peer
            .paths
            .iter()
            .any(|it| it.network == NetworkKind::Encrypted);
    match reason {
        RouteReason::NoPath => Some(format!("none ({})", reason.name())),
        _ if !is_encrypted => None,
        RouteReason::Direct => Some(transport.name().to_owned()),
        _ => Some(format!("{} ({})", transport.name(), reason.name())),
    }
}

fn blocked_paths(peer: &Peer) -> impl Iterator<Item = &PeerPath> {
    let paths = peer.paths.iter();
    paths.filter(|path| path.answers == Some(false))
}

/// Summarizes the probe results for a peer's data paths as open, blocked or unknown.
fn describe_path(peer: &Peer) -> String {
    let blocked = join_with_commas(blocked_paths(peer).map(|path| path.network.name()));
    if !blocked.is_empty() {
        format!("{blocked} blocked")
    } else if peer.route.as_ref().is_some_and(Route::has_no_path) {
        "blocked".to_owned()
    } else if !peer.paths.is_empty() && peer.paths.iter().all(|path| path.answers == Some(true)) {
        "open".to_owned()
    } else {
        "unknown".to_owned()
    }
}

/// Formats the largest `value` among the peer's paths, or a dash if no path has a value.
fn worst_of_paths<T: Ord>(
    peer: &Peer,
    value: impl Fn(&PeerPath) -> Option<T>,
    text: impl Fn(T) -> String,
) -> String {
    or_dash(peer.paths.iter().filter_map(value).max().map(text))
}
