//! `overlay flows`: lists the connections on all hosts, with container and service names.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use anyhow::anyhow;
use overlay_api::{
    Code,
    flow::{Flow, FlowFilters, FlowParty, HandshakeFailure},
    overview::OverviewQuery,
    status::Problem,
};
use overlay_diagnostics::overview::flows::{FlowId, flow_id, sort_key};
use overlay_policy::PolicyMode;
use overlay_primitives::text::visible;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep_until};

use super::{
    CliError, Context, Format, Outcome, causes::find_causes, filter_keys,
    flow_filter_check::find_unknown_value, history, human, listing::Filters, status, table, values,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Monitor connections for this duration, then print them
    #[arg(short, long, value_parser = values::parse_duration, default_value = "3s")]
    duration: Duration,
    /// Run until interrupted, even across agent restarts. Print a line whenever a connection
    /// starts, its verdict (forwarded, dropped or partial) changes, or a TCP connection closes
    #[arg(long, conflicts_with = "duration")]
    follow: bool,
    /// List the denied, dropped and failed connections of this past period, up to 1h, instead of
    /// monitoring
    #[arg(long, value_name = "DURATION", value_parser = history::parse_period, conflicts_with_all = ["duration", "follow"])]
    since: Option<u32>,
    #[command(flatten)]
    filters: Filters,
    /// Output format
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

/// The flows and problems accumulated from the responses so far.
#[derive(Default)]
struct CollectedFlows {
    flows: BTreeMap<FlowId, Flow>,
    problems: Vec<Problem>,
}

impl CollectedFlows {
    fn has_problem(&self, problem: &Problem) -> bool {
        self.problems.iter().any(|it| it.is_same(problem))
    }
}

/// The filters on a flow's denial. The CLI applies them, because agents before release 0.5 reject a
/// request with an unknown filter.
struct DenialFilters {
    modes: Vec<PolicyMode>,
    policies: Vec<String>,
}

impl DenialFilters {
    fn new(given: &Filters) -> Result<Self, CliError> {
        let given = given.resolve(filter_keys::FLOWS)?;
        let policies = given.values("policy").map(str::to_owned).collect();
        Ok(Self {
            modes: parse_enum_filter(&given, "denial", "enforce, audit")?,
            policies,
        })
    }

    fn matches(&self, flow: &Flow) -> bool {
        let Some(denial) = &flow.denial else {
            return self.modes.is_empty() && self.policies.is_empty();
        };
        let is_listed = |value: &String| {
            (denial.policies.iter()).any(|policy| filter_keys::matches_policy(policy, value))
        };
        (self.modes.is_empty() || self.modes.contains(&denial.mode))
            && (self.policies.is_empty() || self.policies.iter().any(is_listed))
    }
}

pub async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    let filters = build_filters(&arguments.filters)?;
    if let Some(seconds) = arguments.since {
        DenialFilters::new(&arguments.filters)?;
        return history::print_failures(
            context,
            seconds,
            (&arguments.filters, &filters),
            arguments.format,
        )
        .await;
    }
    let client = context.client.within(status::STATUS_TIMEOUT);
    // A container may start later, so an unknown name does not prevent `--follow`.
    if arguments.follow
        && let Some(message) = find_unknown_value(&client, &filters).await?
    {
        (context.terminal).eprint_line(format!("overlay: warning: {message}"))?;
    }
    let mut collected = CollectedFlows::default();
    tokio::select! {
        result = poll_flows(context, arguments, &filters, &mut collected) => result?,
        interrupted = tokio::signal::ctrl_c() => interrupted?,
    }
    if arguments.follow {
        return Ok(Outcome::Success);
    }
    let mut flows = Vec::from_iter(std::mem::take(&mut collected.flows).into_values());
    if flows.is_empty()
        && let Some(message) = find_unknown_value(&client, &filters).await?
    {
        return Err(CliError::Input(anyhow!(message)));
    }
    flows.sort_by_cached_key(sort_key);
    let headers = [
        "CLIENT",
        "SERVER",
        "SERVICE",
        "PROTOCOL",
        "NETWORK",
        "ENCRYPTION",
        "PACKETS",
        "BYTES",
        "RTT",
        "RETRANS",
        "VERDICT",
    ];
    context.print(arguments.format, &flows, || {
        table::render_columns(headers, flows.iter().map(flow_row))
    })?;
    // A fault of the cluster may explain a flow, or its absence.
    let query = OverviewQuery {
        live: true,
        ..OverviewQuery::default()
    };
    if let Ok(overview) = client.overview(&query).await {
        for cause in find_causes(&overview) {
            if !collected.has_problem(&cause.problem) && !cause.problem.is_reminder() {
                context.terminal.print_problem(&cause.problem)?;
            }
        }
    }
    Ok(Outcome::from_problems(&collected.problems))
}

async fn poll_flows(
    context: &mut Context,
    arguments: &Arguments,
    filters: &FlowFilters,
    collected: &mut CollectedFlows,
) -> Result<(), CliError> {
    let client = context.client.within(status::STATUS_TIMEOUT);
    let started = Instant::now();
    // `None` until the first successful response. Errors before that are fatal, even with
    // `--follow`.
    let mut is_agent_down: Option<bool> = None;
    let denials = DenialFilters::new(&arguments.filters)?;
    loop {
        let requested_at = Instant::now();
        let mut response = match (client.flows(filters).await, is_agent_down) {
            (Ok(response), _) => response,
            (Err(error), Some(was_down))
                if arguments.follow && error.code() != Some(Code::NotMember) =>
            {
                if !was_down {
                    context
                        .terminal
                        .eprint_line(format!("overlay: {error}; retrying"))?;
                }
                is_agent_down = Some(true);
                sleep_until(requested_at + POLL_INTERVAL).await;
                continue;
            }
            (Err(error), _) => return Err(error.into()),
        };
        is_agent_down = Some(false);
        response.flows.retain(|flow| denials.matches(flow));
        // A response may be up to one poll interval old, so poll for one extra interval.
        let is_last = !arguments.follow
            && (requested_at - started).saturating_sub(POLL_INTERVAL) >= arguments.duration;
        for problem in &response.problems {
            if !collected.has_problem(problem) {
                context.terminal.print_problem(problem)?;
                collected.problems.push(problem.clone());
            }
        }
        if arguments.follow {
            print_changes(context, arguments.format, &collected.flows, &response.flows)?;
            collected.flows.clear();
        }
        for flow in response.flows {
            collected.flows.insert(flow_id(&flow), flow);
        }
        if is_last {
            return Ok(());
        }
        sleep_until(requested_at + POLL_INTERVAL).await;
    }
}

fn print_changes(
    context: &mut Context,
    format: Format,
    before: &BTreeMap<FlowId, Flow>,
    now: &[Flow],
) -> Result<(), CliError> {
    let state = |flow: &Flow| {
        (
            flow.verdict,
            flow.closed,
            flow.denial.is_some(),
            flow.handshake_failure,
        )
    };
    let time = overlay_environment::clock::now();
    for flow in now {
        if before.get(&flow_id(flow)).map(state) == Some(state(flow)) {
            continue;
        }
        let [
            client,
            server,
            service,
            protocol,
            network,
            encryption,
            packets,
            bytes,
            rtt,
            retransmits,
            verdict,
        ] = flow_row(flow);
        let line = match format {
            Format::Json => serde_json::to_string(flow)?,
            Format::Table => format!(
                "{time} {protocol} {client} > {server} {verdict} (network={network}, service={service}, \
                 encryption={encryption}, packets={packets}, bytes={bytes}, rtt={rtt}, retransmits={retransmits})"
            ),
        };
        context.terminal.print_line(visible::escape_line(&line))?;
    }
    Ok(())
}

fn build_filters(given: &Filters) -> Result<FlowFilters, CliError> {
    let given = &given.resolve(filter_keys::FLOWS)?;
    let texts = |key| given.values(key).map(str::to_owned).collect::<Vec<_>>();
    let port = |port: &str| {
        let invalid = |_| {
            CliError::Input(anyhow!(
                "`{port}` is not a valid port: specify a number from 0 to 65535"
            ))
        };
        port.parse().map_err(invalid)
    };
    Ok(FlowFilters {
        name: texts("name"),
        source: texts("source"),
        destination: texts("destination"),
        service: texts("service"),
        node: texts("node"),
        network: texts("network"),
        protocol: texts("protocol"),
        port: given.values("port").map(port).collect::<Result<_, _>>()?,
        verdict: parse_enum_filter(given, "verdict", "forwarded, partial, dropped")?,
        encryption: parse_enum_filter(given, "encryption", "encrypted, plain, local, outside")?,
    })
}

fn parse_enum_filter<T: DeserializeOwned>(
    given: &Filters,
    key: &str,
    all: &str,
) -> Result<Vec<T>, CliError> {
    let choice = |value: &str| {
        let invalid = |_| {
            CliError::Input(anyhow!(
                "`{value}` is not a valid value for the filter `{key}`: use one of {all}"
            ))
        };
        serde_json::from_value(value.to_ascii_lowercase().into()).map_err(invalid)
    };
    given.values(key).map(choice).collect()
}

fn flow_row(flow: &Flow) -> [String; 11] {
    let (client, server, service) = (&flow.client, &flow.server, flow.service.as_ref());
    let has_ports = ["tcp", "udp"].contains(&flow.protocol.as_str());
    let socket = |name: Option<&String>, address, port| match (name, port) {
        (Some(name), _) if !has_ports => name.clone(),
        (None, _) if !has_ports => format!("{address}"),
        (Some(name), 0) => format!("{name}:*"),
        (Some(name), port) => format!("{name}:{port}"),
        (None, port) => SocketAddr::new(address, port).to_string(),
    };
    // The names in a denial include the namespace, and also cover nodes.
    let denial = flow.denial.as_ref();
    let source = denial.and_then(|it| it.source.as_ref());
    let destination = denial.and_then(|it| it.destination.as_ref());
    let sum = |count: fn(&FlowParty) -> u64| count(client).saturating_add(count(server));
    let has_retransmits = client.retransmits.or(server.retransmits).is_some();
    let enforced = denial.filter(|it| it.mode == PolicyMode::Enforce);
    let mut verdict = match &flow.drop {
        Some(drop) => format!(
            "{}: {} on {}, {}",
            flow.verdict.name(),
            sum(|it| it.dropped),
            enforced.map_or(&drop.node, |it| &it.node),
            enforced.map_or(&drop.text, |it| &it.text)
        ),
        None => match flow.handshake_failure {
            Some(HandshakeFailure::Refused) => "refused by the server".to_owned(),
            Some(HandshakeFailure::Unanswered) => "no response from the server".to_owned(),
            None if flow.closed => format!("{}, closed", flow.verdict.name()),
            None => flow.verdict.name().to_owned(),
        },
    };
    if let Some(audited) = denial.filter(|it| it.mode == PolicyMode::Audit) {
        verdict += &format!(", {}", audited.text);
    }
    [
        socket(
            source.or(client.name.as_ref()),
            client.address,
            service.map_or(client.port, |service| service.client_port),
        ),
        socket(
            destination.or(server.name.as_ref()),
            server.address,
            server.port,
        ),
        table::or_dash(service.map(|it| socket(it.name.as_ref(), it.address, it.port))),
        flow.protocol.clone(),
        flow.network.clone(),
        flow.encryption.name().into(),
        sum(|party| party.packets).to_string(),
        human::bytes(sum(|party| party.bytes)),
        table::or_dash(
            flow.round_trip_microseconds()
                .map(|time| human::millis(time.into())),
        ),
        table::or_dash(has_retransmits.then(|| sum(|party| party.retransmits.unwrap_or(0)))),
        verdict,
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn denied_flow(mode: &str, text: &str) -> Flow {
        let dropped = u64::from(mode == "enforce");
        let party = |address: &str, port: u16| {
            json!({
                "address": address, "port": port, "packets": 0, "bytes": 0, "dropped": dropped,
                "bytes_per_second": 0, "dropped_per_second": 0,
            })
        };
        let drop =
            json!({"reason": "PolicyIngress", "text": "denied by an ingress policy", "node": "n2"});
        let (verdict, drop) = match dropped {
            0 => ("forwarded", None),
            _ => ("dropped", Some(drop)),
        };
        let flow = json!({
            "network": "blue", "protocol": "tcp", "client": party("10.0.0.2", 4000), "server": party("10.0.0.3", 5432),
            "guessed": false, "encryption": "plain", "closed": false, "verdict": verdict, "drop": drop,
            "denial": {
                "mode": mode, "direction": "ingress", "source": "shop/web", "destination": "shop/db",
                "policies": ["shop/db"], "text": text, "node": "n2",
            },
        });
        serde_json::from_value(flow).unwrap()
    }

    #[test]
    fn denied_flow_shows_both_ends_and_the_policy() {
        let row = flow_row(&denied_flow("enforce", "denied by shop/db"));
        assert_eq!(row[..2], ["shop/web:4000", "shop/db:5432"]);
        assert_eq!(row[10], "dropped: 2 on n2, denied by shop/db");
        let row = flow_row(&denied_flow("audit", "would be denied by shop/db"));
        assert_eq!(row[10], "forwarded, would be denied by shop/db");
    }

    #[test]
    fn denial_filters_select_flows_by_mode_and_policy() {
        let parse = |key: &str, value: &str| {
            DenialFilters::new(&Filters::new(vec![(key.to_owned(), value.to_owned())]))
        };
        let audited = denied_flow("audit", "would be denied");
        let mut allowed = audited.clone();
        allowed.denial = None;
        for (key, value, expected) in [
            ("denial", "audit", [true, false]),
            ("denial", "enforce", [false, false]),
            ("policy", "db", [true, false]),
            ("policy", "other/db", [false, false]),
            ("port", "5432", [true, true]),
        ] {
            let filters = parse(key, value).unwrap();
            let matches = [&audited, &allowed].map(|flow| filters.matches(flow));
            assert_eq!(matches, expected, "{key}={value}");
        }
        assert!(parse("denial", "yes").is_err());
    }

    #[test]
    fn flow_filter_aliases_are_resolved_before_the_request_is_sent() {
        let given = [
            ("host", "n1"),
            ("node", "n2"),
            ("peer", "n3"),
            ("container", "web"),
        ];
        let given = given.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let request = build_filters(&Filters::new(given.to_vec())).unwrap();
        assert_eq!(request.node, ["n1", "n2", "n3"]);
        assert_eq!(request.name, ["web"]);
    }
}
