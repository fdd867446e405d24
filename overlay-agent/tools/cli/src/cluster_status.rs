//! `overlay status --cluster`: shows the status of all hosts in one report.

use std::time::Duration;

use overlay_api::{
    node::Availability,
    overview::{Host, NetworkNames, Overview, OverviewQuery},
    status::{Problem, State},
};
use overlay_primitives::text::visible;

use super::{CliError, Context, Format, Outcome, causes::find_causes, human, status, table};

pub async fn run(context: &mut Context, format: Format) -> Result<Outcome, CliError> {
    let client = context.client.within(status::STATUS_TIMEOUT);
    let overview = client.overview(&OverviewQuery::default()).await?;
    context.print(format, &overview, || render(&overview))?;
    let is_healthy = |host: &Host| {
        host.report.as_ref().is_some_and(|report| {
            report.state == State::Member
                && report.problems.iter().all(Problem::is_reminder)
                && report.load.limit.is_none()
                && report.open == report.peers
        })
    };
    Ok(Outcome::success_if(overview.hosts.iter().all(is_healthy)))
}

fn render(overview: &Overview) -> String {
    let hosts = &overview.hosts;
    let mut text = render_summary(overview) + "\n";
    let rows = hosts.iter().map(|host| host_row(host, overview));
    let headers = [
        "HOST",
        "ROLE",
        "VERSION",
        "STATE",
        "EPOCH",
        "ENDPOINTS",
        "PEERS OPEN",
        "SENT",
        "RECEIVED",
        "LINK",
        "SOFTIRQ",
        "QUEUE DROPS",
    ];
    text += &table::render_columns(headers, rows);
    let problems = find_causes(overview).into_iter().map(|cause| cause.problem);
    text + &status::render_problems(&Vec::from_iter(problems))
}

/// Renders the summary lines: responding hosts, encryption, key epoch and bottleneck.
pub fn render_summary(overview: &Overview) -> String {
    format!(
        "Hosts:       {}\nEncryption:  {}\nEpoch:       {}\nBottleneck:  {}\n",
        describe_responding_hosts(&overview.hosts),
        describe_encryption(overview),
        status::describe_epoch(&overview.epoch, overview.time),
        describe_bottleneck(overview),
    )
}

fn describe_responding_hosts(hosts: &[Host]) -> String {
    let (unresponsive, old): (Vec<_>, Vec<_>) = hosts
        .iter()
        .filter(|host| host.report.is_none())
        .partition(|host| host.is_silent());
    let mut text = format!(
        "{} of {} responding",
        hosts.len() - unresponsive.len() - old.len(),
        hosts.len()
    );
    for (hosts, label) in [
        (unresponsive, "NO RESPONSE from"),
        (old, "release too old to report status:"),
    ] {
        let names: Vec<_> = hosts.iter().map(|host| host.name.as_str()).collect();
        if !names.is_empty() {
            text += &format!("; {label} {}", names.join(", "));
        }
    }
    text
}

fn describe_encryption(overview: &Overview) -> String {
    let NetworkNames { plain, egress, .. } = &overview.networks;
    let reports = || overview.hosts.iter().flat_map(|host| &host.report);
    let mut text = match plain[..] {
        [] if reports().all(|it| it.plain_networks == 0) => "all networks are encrypted".to_owned(),
        [] => status::plain_note("networks that are not visible to this worker"),
        _ => status::plain_note(&plain.join(", ")),
    };
    text += &status::egress_suffix(egress);
    let closed = reports()
        .filter(|report| report.open < report.peers)
        .count();
    if closed > 0 {
        text += &format!(
            "; {} missing keys for some peers",
            human::pluralize(closed, "host is", "hosts are")
        );
    }
    text
}

fn describe_bottleneck(overview: &Overview) -> String {
    let mut hosts = overview.hosts.iter();
    let host = hosts.find(|host| Some(&host.name) == overview.bottleneck.as_ref());
    let limit = host.and_then(|host| Some((host, host.report.as_ref()?.load.limit.as_ref()?)));
    match limit {
        Some((host, limit)) => format!("{}: {}", host.name, visible::escape_line(&limit.message)),
        None if overview.hosts.iter().any(|host| host.report.is_none()) => {
            "none among the hosts that responded".into()
        }
        None => "none: no link, CPU or queue is at its limit".into(),
    }
}

fn host_row(host: &Host, overview: &Overview) -> [String; 12] {
    let report = host.report.as_ref();
    let state = match (report.map(|report| report.state), host.last_seen) {
        (Some(State::Member), _) if host.availability == Availability::Drain => "drained".into(),
        (Some(State::Member), _) => "ready".into(),
        (Some(State::Locked), _) => "locked".into(),
        (Some(_), _) => "not a member".into(),
        (None, _) if !host.is_silent() => "old release".into(),
        (None, Some(seen)) => {
            let age = seen.age(overview.time).max(Duration::from_secs(1));
            format!("no response for {}", human::duration_lowercase(age))
        }
        (None, None) => "no response".into(),
    };
    let [sent, received, link, soft_interrupts, drops] = load_cells(host);
    let open = report.filter(|report| report.peers > 0);
    [
        host.name.clone(),
        host.role.to_string(),
        host.software.clone(),
        state,
        table::or_dash(report.map(|report| report.epoch)),
        table::or_dash(report.map(|report| report.endpoints)),
        table::or_dash(open.map(|report| format!("{} of {}", report.open, report.peers))),
        sent,
        received,
        link,
        soft_interrupts,
        drops,
    ]
}

/// Returns a host's table cells for send rate, receive rate, link utilization, softirq load and
/// queue drops.
pub fn load_cells(host: &Host) -> [String; 5] {
    let load = host.report.as_ref().map(|report| &report.load);
    let device = load.and_then(|load| load.device.as_ref());
    let link = device.and_then(|device| {
        let speed = human::rate(u64::from(device.speed_megabits?) * 1_000_000 / 8);
        Some(format!("{}% of {speed}", device.used_percent?))
    });
    [
        device.map(|device| human::rate(device.sent_bytes_per_second)),
        device.map(|device| human::rate(device.received_bytes_per_second)),
        link,
        load.map(|load| format!("{}%", load.soft_interrupts_percent)),
        device.map(|device| format!("{}/s", device.dropped_per_second)),
    ]
    .map(table::or_dash)
}
