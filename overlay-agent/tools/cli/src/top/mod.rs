//! `overlay top`: a live view of the containers on all hosts, sorted by traffic rate, and of each
//! host's load.
//!
//! [`snapshot`] prepares the data. On a terminal, [`interactive`] reads keys into a [`view`] and
//! draws it with [`screen`].

mod interactive;
mod screen;
mod snapshot;
mod view;

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use overlay_api::overview::{Overview, OverviewQuery};
use tokio::time::{Instant, sleep_until};

use self::snapshot::TopSnapshot;
use super::{CliError, Context, Format, Outcome, history, listing::to_json, status};

const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Print one snapshot and exit
    #[arg(long)]
    once: bool,
    /// Print the traffic, drops and failed connections of this past period, up to 1h, and exit
    #[arg(long, value_name = "DURATION", value_parser = history::parse_period)]
    since: Option<u32>,
    /// Output format. Without --once, JSON is printed as one line per second
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

const fn query(live: bool) -> OverviewQuery {
    OverviewQuery {
        traffic: true,
        live,
        focus: None,
    }
}

pub async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    if let Some(seconds) = arguments.since {
        return history::print_traffic(context, seconds, arguments.format).await;
    }
    let client = context.client.within(status::STATUS_TIMEOUT);
    let first_query = query(false);
    let first = tokio::select! {
        first = client.overview(&first_query) => first?,
        interrupted = tokio::signal::ctrl_c() => return Ok(interrupted.map(|()| Outcome::Success)?),
    };
    let has_screen = io::stdin().is_terminal() && io::stdout().is_terminal();
    match arguments.format {
        Format::Json if arguments.once => context
            .terminal
            .print(to_json(&TopSnapshot::new(&first))?)?,
        Format::Table if arguments.once => print(context, &first, Format::Table)?,
        Format::Table if has_screen => interactive::run(&client, first).await?,
        format => tokio::select! {
            result = print_forever(context, first, format) => result?,
            interrupted = tokio::signal::ctrl_c() => interrupted?,
        },
    }
    Ok(Outcome::Success)
}

fn print(context: &mut Context, overview: &Overview, format: Format) -> Result<(), CliError> {
    let snapshot = TopSnapshot::new(overview);
    Ok(match format {
        Format::Json => context
            .terminal
            .print_line(serde_json::to_string(&snapshot)?),
        Format::Table => context.terminal.print(snapshot.to_text(overview)),
    }?)
}

async fn print_forever(
    context: &mut Context,
    first: Overview,
    format: Format,
) -> Result<(), CliError> {
    let client = context.client.within(status::STATUS_TIMEOUT);
    let (mut response, mut next) = (Ok(first), Instant::now());
    loop {
        match response {
            Ok(overview) => print(context, &overview, format)?,
            // The agent may be restarting.
            Err(error) => context.terminal.eprint_line(format!("overlay: {error}"))?,
        }
        sleep_until(next + REFRESH_INTERVAL).await;
        next = Instant::now();
        response = client.overview(&query(true)).await;
    }
}
