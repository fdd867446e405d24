//! Metrics of this node for Prometheus, over HTTP. Nothing is read while nobody asks.
//!
//! | part | does |
//! |---|---|
//! | [`families`] | names every metric |
//! | [`readings`] | plain values of one moment |
//! | [`collector`] | reads those values from the agent and the kernel |
//! | [`totals`] | keeps totals from going down |
//! | [`merge`] | makes one row of too many peers |
//! | [`samples`] | says which value belongs to which metric |
//! | [`exposition`], [`TextFormat`] | write them as the scraper wants |
//! | [`server`] | answers over HTTP |

mod collector;
pub mod exposition;
pub mod families;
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

use overlay_core::diagnostic::ProblemCode;
pub use overlay_protocols::metrics::TextFormat;
use tokio::{net::TcpListener, sync::watch, time::sleep};

pub use self::collector::MetricsCollector;
use self::server::MetricsServer;
use super::agent::ReportedProblems;
use crate::api::status::{Problem, Severity};

/// Between two attempts to listen.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(2);

/// Serves the metrics of an agent until `stop` is true. While the address can't be had, the agent's status says so.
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
    let (reason, remedy) = match error.kind() {
        io::ErrorKind::AddrInUse => (
            "another program is using the port".to_owned(),
            "stop that program (`ss -ltnp` shows it), or set another port in `metrics.listen` \
             and restart the agent",
        ),
        io::ErrorKind::AddrNotAvailable => (
            "the address is not assigned to this host".to_owned(),
            "assign the address to this host, or set another address in `metrics.listen` and \
             restart the agent",
        ),
        _ => (
            error.to_string(),
            "set another address in `metrics.listen` and restart the agent",
        ),
    };
    Problem {
        severity: Severity::Warning,
        code: ProblemCode::METRICS_UNAVAILABLE,
        subjects: Vec::new(),
        message: format!("cannot serve metrics at {address}: {reason}"),
        remedy: remedy.to_owned(),
    }
}
