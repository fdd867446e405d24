//! The option `--since` of `overlay top` and `overlay flows`, which prints the hosts' history.

use std::time::Duration;

use anyhow::anyhow;
use ipnet::IpNet;
use overlay_api::{
    flow::FlowFilters,
    history::{Failure, FailureKind, HISTORY_SECONDS, History, HistoryQuery, HostHistory},
};

use super::{
    CliError, Context, Format, Outcome, filter_keys::FLOWS, human, listing::Filters, status, table,
    values,
};

/// Maximum number of characters in a host's graph.
const GRAPH_WIDTH: usize = 20;
const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
/// The filters of `overlay flows` for which the history has no data.
const UNSUPPORTED_FILTERS: [&str; 4] = ["service", "verdict", "encryption", "policy"];

/// Parses a duration, and returns its seconds.
pub fn parse_period(text: &str) -> Result<u32, String> {
    let seconds = u32::try_from(values::parse_duration(text)?.as_secs()).ok();
    (seconds.filter(|it| (1..=HISTORY_SECONDS).contains(it)))
        .ok_or_else(|| "the hosts keep one hour of history: write a duration from 1s to 1h".into())
}

/// Fetches the history, and prints the reasons why it is incomplete to standard error.
async fn fetch(context: &mut Context, seconds: u32) -> Result<(History, Outcome), CliError> {
    let query = HistoryQuery {
        seconds,
        ..HistoryQuery::default()
    };
    let history = context
        .client
        .within(status::STATUS_TIMEOUT)
        .history(&query)
        .await?;
    for problem in &history.problems {
        context.terminal.print_problem(problem)?;
    }
    let is_short = |host: &&HostHistory| host.covered_seconds + history.step_seconds < seconds;
    let short = Vec::from_iter(history.hosts.iter().filter(is_short));
    if let Some(shortest) = short.iter().min_by_key(|it| it.covered_seconds) {
        context.terminal.eprint_line(format!(
            "overlay: the history of {} is shorter than the period, because it starts with the agent: {} has {}",
            human::pluralize(short.len(), "host", "hosts"),
            shortest.name,
            humantime::format_duration(Duration::from_secs(shortest.covered_seconds.into())),
        ))?;
    }
    let outcome = Outcome::from_problems(&history.problems);
    Ok((history, outcome))
}

pub async fn print_traffic(
    context: &mut Context,
    seconds: u32,
    format: Format,
) -> Result<Outcome, CliError> {
    let (history, outcome) = fetch(context, seconds).await?;
    context.print(format, &history, || render_traffic(&history))?;
    Ok(outcome)
}

fn render_traffic(history: &History) -> String {
    let hosts = history.hosts.iter().map(|host| {
        let (total, known) = (host.total, |text| {
            table::or_dash((host.covered_seconds > 0).then_some(text))
        });
        [
            host.name.clone(),
            known(human::rate(total.sent_bytes_per_second)),
            known(human::rate(total.received_bytes_per_second)),
            known(total.dropped.to_string()),
            known(total.denied.to_string()),
            known(total.failed.to_string()),
            graph(&host.bytes_per_second),
        ]
    });
    let containers = history.containers.iter().map(|it| {
        let [sent, received] = [it.sent_bytes, it.received_bytes].map(human::bytes);
        [
            it.name.clone(),
            it.node.clone(),
            sent,
            received,
            it.denied.to_string(),
            it.failed.to_string(),
            it.network.clone(),
        ]
    });
    let headers = [
        "HOST", "SENT", "RECEIVED", "DROPPED", "DENIED", "FAILED", "TRAFFIC",
    ];
    let text = table::render_columns(headers, hosts);
    let headers = [
        "CONTAINER",
        "HOST",
        "SENT",
        "RECEIVED",
        "DENIED",
        "FAILED",
        "NETWORK",
    ];
    text + "\n" + &table::render_columns(headers, containers)
}

/// Draws the peaks of `rates` relative to the highest one. A dot stands for a time without data.
fn graph(rates: &[Option<u64>]) -> String {
    let highest = rates
        .iter()
        .flatten()
        .fold(1, |highest, it| u128::from(*it).max(highest));
    let bar = |rates: &[Option<u64>]| match rates.iter().flatten().max() {
        Some(rate) => BARS[(u128::from(*rate) * 7).div_ceil(highest) as usize],
        None => '·',
    };
    rates
        .chunks(rates.len().div_ceil(GRAPH_WIDTH).max(1))
        .map(bar)
        .collect()
}

/// Prints the failures that match the filters.
pub async fn print_failures(
    context: &mut Context,
    seconds: u32,
    (given, filters): (&Filters, &FlowFilters),
    format: Format,
) -> Result<Outcome, CliError> {
    let given = given.resolve(FLOWS)?;
    if let Some(key) = UNSUPPORTED_FILTERS
        .iter()
        .find(|it| given.values(it).next().is_some())
    {
        return Err(CliError::Input(anyhow!(
            "the filter `{key}` does not work with --since, because the history lacks that detail: \
             use name, source, destination, node, network, protocol, port or denial"
        )));
    }
    let (mut history, outcome) = fetch(context, seconds).await?;
    let has_mode = |it: &Failure| {
        given.matches("denial", |mode| match it.key.kind {
            FailureKind::Denied => mode.eq_ignore_ascii_case("enforce"),
            FailureKind::Audited => mode.eq_ignore_ascii_case("audit"),
            _ => false,
        })
    };
    history
        .failures
        .retain(|it| has_mode(it) && matches(filters, it));
    // A value may name a container that has exited, so it is checked only if nothing matches.
    if history.failures.is_empty()
        && let Some(message) =
            super::flow_filter_check::find_unknown_value(&context.client, filters).await?
    {
        return Err(CliError::Input(anyhow!(message)));
    }
    let row = |failure: &Failure| {
        let key = &failure.key;
        let [source, destination, protocol, network] =
            [&key.source, &key.destination, &key.protocol, &key.network]
                .map(|it| table::or_dash(it.as_ref()));
        let (time, count) = (failure.last_seen.to_string(), failure.count.to_string());
        [
            time,
            failure.node.clone(),
            source,
            destination,
            protocol,
            network,
            count,
            key.text.clone(),
        ]
    };
    let headers = [
        "LAST SEEN",
        "HOST",
        "SOURCE",
        "DESTINATION",
        "PROTOCOL",
        "NETWORK",
        "COUNT",
        "CAUSE",
    ];
    context.print(format, &history.failures, || {
        table::render_columns(headers, history.failures.iter().map(row))
    })?;
    Ok(outcome)
}

fn matches(filters: &FlowFilters, Failure { key, node, .. }: &Failure) -> bool {
    fn is_empty_or_any<T>(values: &[T], predicate: impl Fn(&T) -> bool) -> bool {
        values.is_empty() || values.iter().any(predicate)
    }
    let is_in_subnet = |end: &Option<String>, value: &str| {
        let address = end
            .as_ref()
            .and_then(|it| it.parse::<std::net::IpAddr>().ok());
        address
            .zip(value.parse::<IpNet>().ok())
            .is_some_and(|(address, subnet)| subnet.contains(&address))
    };
    let is_source = |value: &String| key.has_source(value) || is_in_subnet(&key.source, value);
    let is_destination =
        |value: &String| key.has_destination(value) || is_in_subnet(&key.destination, value);
    let protocol = key.protocol.as_deref().unwrap_or_default();
    let (name, port) = protocol.split_once(' ').unwrap_or((protocol, ""));
    is_empty_or_any(&filters.name, |it| is_source(it) || is_destination(it))
        && is_empty_or_any(&filters.source, is_source)
        && is_empty_or_any(&filters.destination, is_destination)
        && is_empty_or_any(&filters.node, |it| it == node)
        && is_empty_or_any(&filters.network, |it| Some(it) == key.network.as_ref())
        && is_empty_or_any(&filters.protocol, |it| {
            it.eq_ignore_ascii_case(protocol) || it.eq_ignore_ascii_case(name)
        })
        && is_empty_or_any(&filters.port, |it| name != "ip" && port.parse() == Ok(*it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn period_must_be_within_the_hour_that_hosts_keep() {
        assert_eq!(["90s", "1h"].map(parse_period), [Ok(90), Ok(3600)]);
        for invalid in ["0s", "61m", "5µ", "5", "-1m", "999999999999h"] {
            assert!(parse_period(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn graph_distinguishes_unknown_idle_and_busy_times() {
        assert_eq!(graph(&[None, Some(0), Some(1), Some(u64::MAX)]), "·▁▂█");
        assert_eq!(graph(&[Some(0); 60]).chars().count(), GRAPH_WIDTH);
    }
}
