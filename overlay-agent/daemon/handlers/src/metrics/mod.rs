//! Serves this node's Prometheus metrics over HTTP. Values are only collected when a scrape
//! arrives.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`families`] | Defines every metric |
//! | [`readings`] | Holds the values of one scrape |
//! | [`collector`] | Reads those values from the agent and the kernel |
//! | [`totals`] | Keeps summed counters monotonic |
//! | [`merge`] | Merges per-peer series when there are too many peers |
//! | [`samples`] | Maps the values to metric families |
//! | [`exposition`] | Encodes the samples in the [`TextFormat`] that the scraper accepts |
//! | [`server`] | Serves the HTTP endpoint |

mod collector;
pub mod exposition;
pub mod families;
pub mod format;
pub mod merge;
pub mod readings;
#[cfg(test)]
mod reference;
pub mod samples;
pub mod server;
#[cfg(test)]
mod tests;
pub mod totals;

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use overlay_primitives::diagnostic::ProblemCode;
use tokio::{net::TcpListener, sync::watch, time::sleep};

pub use self::{collector::MetricsCollector, format::TextFormat};
use overlay_api::status::Problem;

use self::server::MetricsServer;
use super::agent::ReportedProblems;

/// Delay between attempts to bind the metrics address.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Serves the agent's metrics at `address` until `stop` becomes true. If binding fails, it is
/// retried, and the failure is reported as a problem in the agent's status.
pub async fn serve(
    source: MetricsCollector,
    problems: Arc<ReportedProblems>,
    address: SocketAddr,
    mut stop: watch::Receiver<bool>,
) {
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) => problems.set_problem("metrics", Some(bind_problem(address, &error))),
        }
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => return,
            () = sleep(BIND_RETRY_DELAY) => {}
        }
    };
    problems.set_problem("metrics", None);
    tracing::info!(%address, "serving metrics");
    MetricsServer::new(source).serve(listener, stop).await;
}

fn bind_problem(address: SocketAddr, error: &io::Error) -> Problem {
    let problem = |reason: &str| {
        let message = format!("cannot serve metrics at {address}: {reason}");
        Problem::of(ProblemCode::METRICS_UNAVAILABLE, message)
    };
    let (reason, remedy) = match error.kind() {
        io::ErrorKind::AddrInUse => (
            "another program is using the port",
            "stop that program (`ss -ltnp` shows it), or set another port in `metrics.listen` \
             and restart the agent",
        ),
        io::ErrorKind::AddrNotAvailable => (
            "the address is not assigned to this host",
            "assign the address to this host, or set another address in `metrics.listen` and \
             restart the agent",
        ),
        _ => return problem(&error.to_string()),
    };
    problem(reason).with_remedy(remedy)
}
