//! `ping`: does the data path reach a node, and how well.

use std::{num::NonZeroU32, time::Duration};

use serde::Serialize;
use tokio::time::{MissedTickBehavior, interval};

use super::{CliError, Context, Format, Outcome, listing::json};
use crate::api::{
    node::PingedPath,
    status::{NetworkKind, Problem},
};

const EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Node name, ID or ID prefix
    node: String,
    /// Stop after this many probes [default: run until interrupted]
    #[arg(short, long)]
    count: Option<NonZeroU32>,
    /// Output format (a line of text per probe, or a single JSON summary)
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

/// What the probes of one kind of networks have shown.
#[derive(Debug, Clone, PartialEq, Serialize)]
struct Summary {
    network: NetworkKind,
    sent: u32,
    answered: u32,
    loss_percent: u32,
    /// `None` without an answer.
    latency_microseconds: Option<Latency>,
    /// Largest packet of a container that came back, bytes.
    mtu: Option<u32>,
    /// Of the last probe.
    problem: Option<Problem>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
struct Latency {
    least: u64,
    average: u64,
    most: u64,
}

#[derive(Debug, Serialize)]
struct Report {
    node: String,
    paths: Vec<Summary>,
}

/// The answers so far, by the kind of networks.
#[derive(Debug, Default)]
struct Rounds(Vec<Vec<PingedPath>>);

impl Rounds {
    fn add(&mut self, paths: Vec<PingedPath>) {
        self.0.push(paths);
    }

    fn summaries(&self) -> Vec<Summary> {
        let all = || self.0.iter().flatten();
        [NetworkKind::Plain, NetworkKind::Encrypted]
            .into_iter()
            .filter_map(|kind| {
                let paths: Vec<_> = all().filter(|path| path.network == kind).collect();
                (!paths.is_empty()).then(|| summary(kind, &paths))
            })
            .collect()
    }
}

fn summary(network: NetworkKind, paths: &[&PingedPath]) -> Summary {
    let latencies: Vec<u64> = paths
        .iter()
        .filter_map(|path| path.latency_microseconds)
        .collect();
    let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let (sent, answered) = (count(paths.len()), count(latencies.len()));
    let latency = match (latencies.iter().min(), latencies.iter().max()) {
        (Some(least), Some(most)) => Some(Latency {
            least: *least,
            average: latencies.iter().sum::<u64>() / u64::from(answered.max(1)),
            most: *most,
        }),
        _ => None,
    };
    Summary {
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
    let text = arguments.format == Format::Table;
    let mut rounds = Rounds::default();
    let mut name = arguments.node.clone();
    let mut ticks = interval(EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut interrupted = std::pin::pin!(tokio::signal::ctrl_c());
    let most = arguments.count.map_or(u32::MAX, NonZeroU32::get);
    for _ in 0..most {
        let round = async {
            ticks.tick().await;
            context.client.ping(&arguments.node).await
        };
        let answer = tokio::select! {
            answer = round => answer?,
            interrupted = &mut interrupted => {
                interrupted?;
                break;
            }
        };
        name = answer.node.to_string();
        if text {
            for path in &answer.paths {
                context.terminal.print_line(line(&name, path))?;
            }
        }
        rounds.add(answer.paths);
    }
    let paths = rounds.summaries();
    let silent = paths.iter().any(|path| path.answered == 0);
    if text {
        context.terminal.print(render(&name, &paths))?;
    } else {
        context
            .terminal
            .print(json(&Report { node: name, paths })?)?;
    }
    Ok(Outcome::good_if(!silent))
}

pub(super) fn millis(microseconds: u64) -> String {
    format!("{}.{:03} ms", microseconds / 1000, microseconds % 1000)
}

/// One probe.
fn line(node: &str, path: &PingedPath) -> String {
    let network = path.network.name();
    let answer = match (path.latency_microseconds, path.mtu) {
        (None, _) => "no response".to_owned(),
        (Some(latency), Some(mtu)) => {
            format!(
                "response in {}, packets of {mtu} bytes get through",
                millis(latency)
            )
        }
        (Some(latency), None) => {
            format!(
                "response in {}, but full-size packets do not get through",
                millis(latency)
            )
        }
    };
    format!("{node}: {network}: {answer}")
}

fn render(node: &str, paths: &[Summary]) -> String {
    let mut text = format!("--- {node} ---\n");
    for path in paths {
        text += &format!(
            "{}: {} sent, {} received, {}% lost",
            path.network.name(),
            path.sent,
            path.answered,
            path.loss_percent
        );
        if let Some(Latency {
            least,
            average,
            most,
        }) = path.latency_microseconds
        {
            let [least, average, most] = [least, average, most].map(millis);
            text += &format!("; round-trip min {least}, avg {average}, max {most}");
        }
        text.push('\n');
    }
    let silent = paths.iter().filter(|path| path.answered == 0);
    for problem in silent.filter_map(|path| path.problem.as_ref()) {
        text += &format!("{}\n  remedy: {}\n", problem.message, problem.remedy);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{ProblemCode, status::Severity};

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
    fn rounds_are_summed_up_by_kind() {
        let mut rounds = Rounds::default();
        assert_eq!(rounds.summaries(), []);
        for latency in [Some(1000), None, Some(4000)] {
            rounds.add(vec![
                path(NetworkKind::Plain, latency),
                path(NetworkKind::Encrypted, None),
            ]);
        }
        let summaries = rounds.summaries();
        let [plain, encrypted] = &summaries[..] else {
            panic!("{summaries:?}");
        };
        assert_eq!((plain.sent, plain.answered, plain.loss_percent), (3, 2, 33));
        let latency = plain.latency_microseconds.unwrap();
        assert_eq!(
            (latency.least, latency.average, latency.most),
            (1000, 2500, 4000)
        );
        assert_eq!((encrypted.answered, encrypted.loss_percent), (0, 100));
        let text = render("n2", &summaries);
        assert!(text.contains("avg 2.500 ms"), "{text}");
        assert!(
            text.ends_with("n2 does not hear\n  remedy: open it\n"),
            "{text}"
        );
    }
}
