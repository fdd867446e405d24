//! `overlay connectivity-test`: starts a test on the local manager, and shows its progress and its
//! results.

use std::{
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use anyhow::anyhow;
use ipnet::Ipv4Net;
use overlay_api::{
    connectivity::{ConnectivityRequest, ConnectivityTest, EgressServer, TestPhase},
    throughput::ThroughputRequest,
};
use overlay_primitives::text::{name_list, visible::escape_line};
use tokio::time::sleep;

use super::{
    CliError, Context, Format, Outcome, human, stop::ExitSignals, table, throughput, values,
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Generous, because the manager is busy while many nodes attach their endpoints.
const AGENT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_LISTED_NODES: usize = 4;
const REPLACED: &str = "another connectivity test has replaced the results: repeat the test";

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Test an encrypted network [default: unless the cluster has only unencrypted networks]
    #[arg(long, conflicts_with = "plain")]
    encrypted: bool,
    /// Test an unencrypted network
    #[arg(long)]
    plain: bool,
    /// Test only these nodes [default: all nodes, or a sample of 128]
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    node: Vec<String>,
    /// TCP server outside the overlay for the egress check [default: another node's control port]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_server)]
    egress: Option<EgressServer>,
    /// IPv4 subnet of the temporary network, with 32 addresses for each node and 64 more [default: a
    /// free part of 198.18.0.0/15]
    #[arg(long)]
    subnet: Option<Ipv4Net>,
    /// How long to repeat failed checks, up to 90s [default: 45s]
    #[arg(long, value_name = "DURATION", value_parser = values::parse_duration)]
    retry: Option<Duration>,
    /// Also measure throughput and latency between two nodes, encrypted and on the bare link. `--node`
    /// selects the sender and the receiver [default: this node and another one]
    #[arg(long, conflicts_with_all = ["plain", "egress", "retry"])]
    throughput: bool,
    /// Duration of each load of `--throughput`, from 100ms to 10s [default: 2s]
    #[arg(long, value_name = "DURATION", requires = "throughput", value_parser = values::parse_duration)]
    duration: Option<Duration>,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

fn parse_server(text: &str) -> Result<EgressServer, String> {
    let is_name = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
    let server = text.split_once(':').and_then(|(host, port)| {
        let port = port.parse().ok().filter(|it| *it != 0)?;
        (!host.is_empty() && host.chars().all(is_name)).then(|| EgressServer {
            host: host.to_owned(),
            port,
        })
    });
    server.ok_or_else(|| {
        "not a valid server: write a name or an IPv4 address, and a port, as in example.org:443"
            .into()
    })
}

pub async fn run(context: &mut Context, arguments: Arguments) -> Result<Outcome, CliError> {
    let loads = arguments.throughput.then(|| ThroughputRequest {
        nodes: arguments.node.clone(),
        load_milliseconds: arguments
            .duration
            .map(|it| u32::try_from(it.as_millis()).unwrap_or(u32::MAX)),
        subnet: arguments.subnet,
    });
    let request = ConnectivityRequest {
        encrypted: (arguments.encrypted || arguments.plain).then_some(arguments.encrypted),
        nodes: arguments.node,
        subnet: arguments.subnet,
        egress: arguments.egress,
        retry_seconds: arguments
            .retry
            .map(|it| u32::try_from(it.as_secs()).unwrap_or(u32::MAX)),
    };
    let mut progress = Progress::default();
    let test = follow_test(context, &request, loads.as_ref(), &mut progress).await;
    progress.show(context, String::new());
    let test = test?;
    if loads.is_some() {
        let results = context.client.throughput_test().await?;
        if results.test.network != test.network {
            return Err(anyhow!(REPLACED).into());
        }
        context.print(arguments.format, &results, || {
            throughput::render(&results.throughput) + &render_outcome(&test)
        })?;
    } else {
        context.print(arguments.format, &test, || {
            render_checks(&test) + &render_outcome(&test)
        })?;
    }
    Ok(Outcome::success_if(
        test.failures.is_empty() && !test.cancelled,
    ))
}

/// Starts a test and waits until it finishes. The first signal cancels the test. A second signal
/// ends the command without waiting for the cleanup.
async fn follow_test(
    context: &mut Context,
    request: &ConnectivityRequest,
    loads: Option<&ThroughputRequest>,
    progress: &mut Progress,
) -> Result<ConnectivityTest, CliError> {
    let mut signals = ExitSignals::watch()?;
    let mut test = match loads {
        Some(loads) => context.client.start_throughput_test(loads).await?,
        None => context.client.start_connectivity_test(request).await?,
    };
    let (network, mut is_cancelled) = (test.network.clone(), false);
    while test.phase != TestPhase::Finished {
        progress.show(context, describe_progress(&test, loads.is_some()));
        let response = tokio::select! {
            () = sleep(POLL_INTERVAL) => context.client.within(AGENT_TIMEOUT).connectivity_test().await,
            () = signals.next() => {
                if std::mem::replace(&mut is_cancelled, true) {
                    return Err(anyhow!("interrupted again; the agent finishes the cleanup by itself").into());
                }
                context.client.within(AGENT_TIMEOUT).cancel_connectivity_test().await
            }
        };
        test = response.map_err(|error| {
            anyhow!(
                "lost track of the test: {error}; the agent removes the network {network} about 3 \
                 minutes after it has restarted"
            )
        })?;
        if test.network != network {
            return Err(anyhow!(REPLACED).into());
        }
    }
    Ok(test)
}

/// The progress line on standard error. A terminal shows only the latest one.
#[derive(Default)]
struct Progress {
    shown: String,
}

impl Progress {
    fn show(&mut self, context: &mut Context, line: String) {
        let phase = |line: &str| line.split(':').next().map(str::to_owned);
        // A closed terminal must not keep the command from cancelling the test.
        let _ = match io::stderr().is_terminal() {
            true => write!(context.terminal.err, "\r\x1b[K{line}"),
            false if line.is_empty() || phase(&line) == phase(&self.shown) => Ok(()),
            false => context.terminal.eprint_line(&line),
        };
        self.shown = line;
    }
}

fn describe_progress(test: &ConnectivityTest, has_loads: bool) -> String {
    let phase = match test.phase {
        TestPhase::Preparing => return format!("Creating the temporary network {}", test.network),
        TestPhase::Checking if has_loads => return "Checking and measuring".into(),
        TestPhase::Attaching => "Attaching endpoints",
        TestPhase::Converging => "Waiting for the tunnels",
        TestPhase::Retrying => "Repeating failed checks (Ctrl-C shows them now)",
        TestPhase::CleaningUp => "Cleaning up",
        TestPhase::Checking | TestPhase::Finished | TestPhase::Unknown => "Checking",
    };
    format!("{phase}: {} of {} nodes done", test.nodes_done, test.nodes)
}

fn render_checks(test: &ConnectivityTest) -> String {
    let rows = test.checks.iter().map(|it| {
        let [passed, failed, skipped] = [it.passed, it.failed, it.skipped].map(|it| it.to_string());
        [it.check.name().replace('_', " "), passed, failed, skipped]
    });
    table::render_columns(["CHECK", "PASSED", "FAILED", "SKIPPED"], rows) + "\n"
}

fn render_outcome(test: &ConnectivityTest) -> String {
    let mut text = String::new();
    for failure in &test.failures {
        let nodes = Vec::from_iter(failure.nodes.iter().map(String::as_str));
        let (check, nodes) = (
            failure.check.name().replace('_', " "),
            name_list::abbreviate(&nodes, MAX_LISTED_NODES),
        );
        text += &format!(
            "FAIL {check} on {nodes}: {}\n",
            escape_line(&failure.message)
        );
        if !failure.remedy.is_empty() {
            text += &format!("  remedy: {}\n", escape_line(&failure.remedy));
        }
    }
    for note in &test.notes {
        text += &format!("note: {}\n", escape_line(note));
    }
    let result = match (test.cancelled, test.failures.is_empty()) {
        (true, _) => "was cancelled",
        (false, true) => "passed",
        (false, false) => "FAILED",
    };
    text + &format!(
        "The test of an {}encrypted network on {} {result} after {:.1} s.\n",
        if test.encrypted { "" } else { "un" },
        human::pluralize(test.nodes, "node", "nodes"),
        test.elapsed_milliseconds as f64 / 1000.0
    )
}
