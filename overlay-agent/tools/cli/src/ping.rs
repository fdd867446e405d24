//! `overlay ping`: probes the data path to a node and reports loss, latency and MTU.

use std::{num::NonZeroU32, time::Duration};

use overlay_api::{
    node::PingedPath,
    route::{Route, RouteReason, Transport},
    status::{NetworkKind, Problem},
};
use serde::Serialize;
use tokio::time::{MissedTickBehavior, interval};

use super::{CliError, Context, Format, Outcome, human, ping_all};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Node name, ID or ID prefix
    #[arg(required_unless_present = "all")]
    node: Option<String>,
    /// Probe every other node once, and report the nodes that do not respond
    #[arg(long, conflicts_with_all = ["node", "count"])]
    all: bool,
    /// Stop after this many probes [default: run until interrupted]
    #[arg(short, long)]
    count: Option<NonZeroU32>,
    /// Output format (a line of text per probe, or a single JSON summary)
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

/// Probe statistics for the path of one network kind (unencrypted or encrypted).
#[derive(Debug, Clone, PartialEq, Serialize)]
struct PathSummary {
    network: NetworkKind,
    sent: u32,
    answered: u32,
    loss_percent: u32,
    /// `None` if no probe got a response.
    latency_microseconds: Option<LatencyStats>,
    /// Size in bytes of the largest container packet that got a response.
    mtu: Option<u32>,
    /// The problem that the most recent probe reported, if any.
    problem: Option<Problem>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
struct LatencyStats {
    #[serde(rename = "least")]
    min: u64,
    average: u64,
    #[serde(rename = "most")]
    max: u64,
}

#[derive(Debug, Serialize)]
struct PingReport {
    node: String,
    paths: Vec<PathSummary>,
    /// The route at the time of the most recent probe.
    route: Option<Route>,
}

/// Summarizes the results of all probes for each network kind.
fn summarize(results: &[PingedPath]) -> Vec<PathSummary> {
    [NetworkKind::Plain, NetworkKind::Encrypted]
        .into_iter()
        .filter_map(|kind| {
            let paths = Vec::from_iter(results.iter().filter(|path| path.network == kind));
            (!paths.is_empty()).then(|| summarize_path(kind, &paths))
        })
        .collect()
}

fn summarize_path(network: NetworkKind, paths: &[&PingedPath]) -> PathSummary {
    let latencies: Vec<u64> = paths
        .iter()
        .filter_map(|path| path.latency_microseconds)
        .collect();
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let (sent, answered) = (count(paths.len()), count(latencies.len()));
    let latency = match (latencies.iter().min(), latencies.iter().max()) {
        (Some(min), Some(max)) => Some(LatencyStats {
            min: *min,
            average: latencies.iter().sum::<u64>() / u64::from(answered.max(1)),
            max: *max,
        }),
        _ => None,
    };
    PathSummary {
        network,
        sent,
        answered,
        loss_percent: (sent - answered) * 100 / sent.max(1),
        latency_microseconds: latency,
        mtu: paths.iter().filter_map(|path| path.mtu).max(),
        problem: paths.last().and_then(|path| path.problem.clone()),
    }
}

pub async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    let (Some(node), false) = (&arguments.node, arguments.all) else {
        return ping_all::run(context, arguments.format).await;
    };
    let mut results = Vec::new();
    let mut name = node.clone();
    let mut route = None;
    let mut ticks = interval(PROBE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    let max_probes = arguments.count.map_or(u32::MAX, NonZeroU32::get);
    for _ in 0..max_probes {
        let round = async {
            ticks.tick().await;
            context.client.ping(node).await
        };
        let response = tokio::select! {
            response = round => response?,
            interrupted = &mut interrupted => {
                interrupted?;
                break;
            }
        };
        name = response.node.to_string();
        if arguments.format == Format::Table {
            for path in &response.paths {
                context.terminal.print_line(format_probe(&name, path))?;
            }
        }
        results.extend(response.paths);
        route = response.route;
    }
    let report = PingReport {
        node: name,
        paths: summarize(&results),
        route,
    };
    context.print(arguments.format, &report, || {
        render(&report.node, report.route.as_ref(), &report.paths)
    })?;
    Ok(Outcome::success_if(
        report.paths.iter().all(|it| it.answered > 0),
    ))
}

/// Formats the output line for a single probe.
fn format_probe(node: &str, path: &PingedPath) -> String {
    let network = path.network.name();
    let response = match (path.latency_microseconds.map(human::millis), path.mtu) {
        (None, _) => "no response".to_owned(),
        (Some(time), Some(mtu)) => {
            format!("response in {time}, packets of {mtu} bytes get through")
        }
        (Some(time), None) => {
            format!("response in {time}, but full-size packets do not get through")
        }
    };
    format!("{node}: {network}: {response}")
}

/// Formats the destination of `route`, and its transport if the nodes share an encrypted network.
pub(super) fn format_route(route: &Route, is_encrypted: bool) -> String {
    let Some(address) = route.address else {
        return "none".to_owned();
    };
    match (is_encrypted, route.transport) {
        (true, Transport::Esp) => format!("ESP to {}", address.ip()),
        (true, _) if route.reason == RouteReason::Relay => {
            format!("ESP in UDP through the relay {address}")
        }
        (true, Transport::Udp) => format!("ESP in UDP to {address}"),
        _ => address.ip().to_string(),
    }
}

fn render(node: &str, route: Option<&Route>, paths: &[PathSummary]) -> String {
    let mut text = format!("--- {node} ---\n");
    if let Some(route) = route {
        let is_encrypted = paths.iter().any(|it| it.network == NetworkKind::Encrypted);
        let destination = format_route(route, is_encrypted);
        text += &format!("route: {destination} ({})\n", route.explanation);
    }
    for path in paths {
        text += &format!(
            "{}: {} sent, {} received, {}% lost",
            path.network.name(),
            path.sent,
            path.answered,
            path.loss_percent
        );
        if let Some(LatencyStats { min, average, max }) = path.latency_microseconds {
            let [min, average, max] = [min, average, max].map(human::millis);
            text += &format!("; round-trip min {min}, avg {average}, max {max}");
        }
        text.push('\n');
    }
    let unresponsive = paths.iter().filter(|path| path.answered == 0);
    for problem in unresponsive.filter_map(|path| path.problem.as_ref()) {
        text += &format!("{}\n  remedy: {}\n", problem.message, problem.remedy);
    }
    text
}

#[cfg(test)]
mod tests {
    use overlay_api::{ProblemCode, route::RouteReason, status::Severity};

    use super::*;

    fn path(network: NetworkKind, latency: Option<u64>) -> PingedPath {
        PingedPath {
            network,
            latency_microseconds: latency,
            mtu: latency.map(|_| 1450),
            problem: latency.is_none().then(|| Problem {
                severity: Severity::Error,
                code: ProblemCode::PATH_BLOCKED,
                subjects: Vec::new(),
                message: "n2 does not hear".into(),
                remedy: "open it".into(),
            }),
        }
    }

    #[test]
    fn route_shows_a_port_only_for_udp() {
        let format = |transport, address: Option<&str>| {
            let route = Route {
                address: address.map(|it| it.parse().unwrap()),
                transport,
                reason: RouteReason::Forced,
                explanation: String::new(),
                spreads_lanes: false,
            };
            format_route(&route, true)
        };
        let address = Some("203.0.113.7:7791");
        assert_eq!(format(Transport::Esp, address), "ESP to 203.0.113.7");
        assert_eq!(
            format(Transport::Udp, address),
            "ESP in UDP to 203.0.113.7:7791"
        );
        assert_eq!(format(Transport::Udp, None), "none");
    }

    #[test]
    fn probe_results_are_summarized_per_network_kind() {
        let mut rounds = Vec::new();
        assert_eq!(summarize(&rounds), []);
        for latency in [Some(1000), None, Some(4000)] {
            rounds.extend([
                path(NetworkKind::Plain, latency),
                path(NetworkKind::Encrypted, None),
            ]);
        }
        let summaries = summarize(&rounds);
        let [plain, encrypted] = &summaries[..] else {
            panic!("{summaries:?}");
        };
        assert_eq!((plain.sent, plain.answered, plain.loss_percent), (3, 2, 33));
        let latency = plain.latency_microseconds.unwrap();
        assert_eq!(
            (latency.min, latency.average, latency.max),
            (1000, 2500, 4000)
        );
        assert_eq!((encrypted.answered, encrypted.loss_percent), (0, 100));
        let text = render("n2", None, &summaries);
        assert!(text.contains("avg 2.500 ms"), "{text}");
        assert!(
            text.ends_with("n2 does not hear\n  remedy: open it\n"),
            "{text}"
        );
    }
}
