//! `overlay top`: a live view of the containers on all hosts, sorted by traffic rate, and of each
//! host's load.

use std::{
    cmp::Reverse,
    collections::BTreeSet,
    io::{self, IsTerminal as _, Write as _},
    time::Duration,
};

use overlay_core::text::visible;
use overlay_protocols::overview as rules;
use serde::Serialize;
use tokio::time::{Instant, sleep_until};

use super::{
    CliError, Context, Format, Outcome,
    causes::find_causes,
    cluster_status, human,
    listing::{join_with_commas, to_json},
    status, table,
};
use crate::api::{
    Time,
    overview::{ContainerTraffic, Host, Load, Overview, OverviewQuery, Partner},
    status::Problem,
};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of entries in a container's list of the endpoints and addresses with which it
/// exchanges traffic.
const MAX_LISTED_PARTNERS: usize = 2;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Print one snapshot and exit
    #[arg(long)]
    once: bool,
    /// Output format. Without --once, JSON is printed as one line per second
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

/// One snapshot of the cluster's traffic, in the form that `--format json` prints.
#[derive(Serialize)]
struct TopSnapshot<'a> {
    time: Time,
    containers: Vec<ContainerEntry<'a>>,
    /// Number of low-traffic containers that the hosts omitted from their reports.
    other_containers: usize,
    hosts: Vec<HostLoad<'a>>,
    bottleneck: Option<&'a str>,
    /// The hosts' problems, followed by blocked paths and by warnings that the view is incomplete.
    problems: Vec<Problem>,
}

#[derive(Serialize)]
struct ContainerEntry<'a> {
    node: &'a str,
    #[serde(flatten)]
    traffic: &'a ContainerTraffic,
}

#[derive(Serialize)]
struct HostLoad<'a> {
    name: &'a str,
    load: Option<&'a Load>,
}

pub async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    tokio::select! {
        result = refresh_loop(context, arguments) => result,
        interrupted = tokio::signal::ctrl_c() => {
            interrupted?;
            Ok(Outcome::Success)
        }
    }
}

async fn refresh_loop(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    let client = context.client.within(status::STATUS_TIMEOUT);
    let mut query = OverviewQuery {
        traffic: true,
        ..OverviewQuery::default()
    };
    let is_screen = !arguments.once && io::stdout().is_terminal();
    loop {
        let next = Instant::now() + REFRESH_INTERVAL;
        match (client.overview(&query).await, arguments.format) {
            // After the first snapshot, report errors but keep polling, because the agent may be
            // restarting.
            (Err(error), _) if query.live => {
                context.terminal.eprint_line(format!("overlay: {error}"))?
            }
            (Err(error), _) => return Err(error.into()),
            (Ok(overview), Format::Json) if arguments.once => {
                context
                    .terminal
                    .print(to_json(&TopSnapshot::from_overview(&overview))?)?;
            }
            (Ok(overview), Format::Json) => {
                let line = serde_json::to_string(&TopSnapshot::from_overview(&overview))?;
                context.terminal.print_line(line)?;
            }
            (Ok(overview), Format::Table) if is_screen => draw(context, &overview)?,
            (Ok(overview), Format::Table) => {
                context
                    .terminal
                    .print(render(&overview, usize::MAX, usize::MAX))?
            }
        }
        if arguments.once {
            return Ok(Outcome::Success);
        }
        query.live = true;
        sleep_until(next).await;
    }
}

/// Redraws the screen in place. No terminal mode is changed, so nothing has to be restored on exit.
fn draw(context: &mut Context, overview: &Overview) -> io::Result<()> {
    let size = rustix::termios::tcgetwinsize(io::stdout()).ok();
    let size = size.filter(|size| size.ws_row > 1 && size.ws_col > 1);
    let (height, width) = size.map_or((24, 80), |size| (size.ws_row.into(), size.ws_col.into()));
    let mut screen = String::from("\x1b[H");
    for line in render(overview, height - 1, width).lines().take(height - 1) {
        screen.extend(visible::escape_line(line).chars().take(width - 1));
        screen += "\x1b[K\n";
    }
    screen += "\x1b[J";
    context.terminal.out.write_all(screen.as_bytes())?;
    context.terminal.out.flush()
}

impl<'a> TopSnapshot<'a> {
    fn from_overview(overview: &'a Overview) -> Self {
        let (mut containers, mut hosts) = (Vec::new(), Vec::new());
        let causes = find_causes(&overview.hosts).into_iter();
        let mut problems = Vec::from_iter(causes.map(|cause| cause.problem));
        let silent = overview.hosts.iter().filter(|host| host.is_silent());
        let silent = BTreeSet::from_iter(silent.map(|host| &host.name));
        let mut other_containers = 0;
        for host in &overview.hosts {
            let (node, report) = (host.name.as_str(), host.report.as_ref());
            hosts.push(HostLoad {
                name: node,
                load: report.map(|report| &report.load),
            });
            let Some(traffic) = report.and_then(|report| report.traffic.as_ref()) else {
                continue;
            };
            containers.extend(
                traffic
                    .containers
                    .iter()
                    .map(|traffic| ContainerEntry { node, traffic }),
            );
            other_containers = traffic.other_containers.saturating_add(other_containers);
            let links = traffic
                .links
                .iter()
                .filter(|link| !silent.contains(&link.peer));
            let blocked = links.filter_map(|link| link.blocked.as_ref());
            problems.extend(blocked.filter(|it| !is_reported(host, it)).cloned());
            problems.extend(rules::uncounted_packets_warning(
                node,
                traffic.missed_per_second,
            ));
        }
        problems.extend(rules::hidden_networks_warning(&overview.networks));
        containers.sort_by_key(|container| Reverse(container.traffic.per_second.bytes()));
        Self {
            time: overview.time,
            containers,
            other_containers,
            hosts,
            bottleneck: overview.bottleneck.as_deref(),
            problems,
        }
    }
}

/// Returns whether the problems of `host` already include the fault of one of its links. A link shows
/// a fault sooner.
fn is_reported(host: &Host, fault: &Problem) -> bool {
    let mut problems = host.report.iter().flat_map(|report| &report.problems);
    problems.any(|it| {
        it.code == fault.code && fault.subjects.iter().all(|peer| it.subjects.contains(peer))
    })
}

/// Renders a snapshot for a screen of `lines` rows and `width` columns. The problem list and the
/// host table each get at most a fifth of the rows.
fn render(overview: &Overview, lines: usize, width: usize) -> String {
    let top = TopSnapshot::from_overview(overview);
    let max_section_lines = (lines / 5).max(1);
    let mut text = cluster_status::render_summary(overview);
    for problem in top.problems.iter().take(max_section_lines) {
        text += &format!("Problem:     {}\n", visible::escape_line(&problem.message));
    }
    if let omitted @ 1.. = top.problems.len().saturating_sub(max_section_lines) {
        text += &format!("             and {omitted} more: see `overlay status --cluster`\n");
    }
    let mut hosts: Vec<_> = overview.hosts.iter().collect();
    hosts.sort_by_key(|host| {
        let load = host.report.as_ref().map(|report| &report.load);
        let device = load.and_then(|load| load.device.as_ref());
        let rate = device.map(|it| it.sent_bytes_per_second.max(it.received_bytes_per_second));
        Reverse((load.is_some_and(|load| load.limit.is_some()), rate))
    });
    let hosts = hosts.into_iter().take(max_section_lines).map(|host| {
        let [sent, received, link, soft_interrupts, drops] = cluster_status::load_cells(host);
        [
            host.name.clone(),
            sent,
            received,
            link,
            soft_interrupts,
            drops,
        ]
    });
    let headers = ["HOST", "SENT", "RECEIVED", "LINK", "SOFTIRQ", "QUEUE DROPS"];
    text = text + "\n" + &table::render_columns(headers, &hosts.collect::<Vec<_>>()) + "\n";
    let max_rows = lines.saturating_sub(text.lines().count() + 2);
    let mut rows: Vec<_> = top
        .containers
        .iter()
        .take(max_rows)
        .map(container_row)
        .collect();
    // The other fields take about 50 columns. The three name columns share the remaining width.
    let name = (width.saturating_sub(50) / 3).max(9);
    for row in &mut rows {
        for column in [0, 1, 6] {
            row[column] = ellipsize_middle(&row[column], name);
        }
    }
    let headers = [
        "CONTAINER",
        "HOST",
        "SENT",
        "RECEIVED",
        "ENCRYPTION",
        "RETRANS",
        "WITH",
        "NETWORK",
    ];
    text += &table::render_columns(headers, &rows);
    match top
        .other_containers
        .saturating_add(top.containers.len() - rows.len())
    {
        0 => text,
        others => format!("{text}and {others} more\n"),
    }
}

/// Shortens `text` to `max_chars` by replacing its middle with an ellipsis. The end is kept because
/// names often differ only there.
fn ellipsize_middle(text: &str, max_chars: usize) -> String {
    let letters: Vec<char> = text.chars().collect();
    if letters.len() <= max_chars {
        return text.to_owned();
    }
    let (start, end) = (
        &letters[..max_chars / 2],
        &letters[letters.len() - (max_chars - 1) / 2..],
    );
    start.iter().chain(&['…']).chain(end).collect()
}

fn container_row(ContainerEntry { node, traffic }: &ContainerEntry) -> [String; 8] {
    let partner = |partner: &Partner| match &partner.service {
        Some(service) => format!("{service}/{}", partner.name),
        None => partner.name.clone(),
    };
    let mut partner_list = join_with_commas(
        traffic
            .partners
            .iter()
            .take(MAX_LISTED_PARTNERS)
            .map(partner),
    );
    let others = traffic
        .partners
        .len()
        .saturating_sub(MAX_LISTED_PARTNERS)
        .saturating_add(traffic.other_partners);
    if others > 0 {
        partner_list += &format!(" +{others}");
    }
    [
        traffic.name.clone(),
        (*node).to_owned(),
        human::rate(traffic.per_second.sent_bytes),
        human::rate(traffic.per_second.received_bytes),
        join_with_commas(
            traffic
                .encryption
                .iter()
                .map(|encryption| encryption.name()),
        ),
        format!("{}/s", traffic.per_second.retransmits),
        partner_list,
        traffic.network.clone(),
    ]
}
