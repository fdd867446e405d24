//! Serves the metrics over HTTP.

use std::{sync::Arc, time::Duration};

use hyper::{Method, Request, StatusCode, body::Body, header};
use tokio::{
    net::TcpListener,
    sync::{Mutex, watch},
    time::{Instant, timeout},
};

use super::{TextFormat, exposition::expose, readings::Readings};
use crate::http_server::{self, HttpResponse, error_response, method_not_allowed, response};

pub const PATH: &str = "/metrics";

/// For the values to be read: Prometheus waits for ten seconds.
const READ: Duration = Duration::from_secs(8);
/// Scrapes within this time get the same values.
const FRESH: Duration = Duration::from_secs(1);

/// Where the values come from.
pub trait Source: Send + Sync + 'static {
    fn read(&self) -> impl Future<Output = Readings> + Send;
}

/// Answers scrapes of one source.
pub struct MetricsServer<S> {
    source: S,
    /// What was read last, and when.
    last: Mutex<Option<(Instant, Readings)>>,
}

impl<S: Source> MetricsServer<S> {
    pub fn new(source: S) -> Arc<Self> {
        Arc::new(Self {
            source,
            last: Mutex::new(None),
        })
    }

    /// Serves until `stop` is true or its sender is gone, and then cuts what is left.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, mut stop: watch::Receiver<bool>) {
        let stop = async move { drop(stop.wait_for(|stop| *stop).await) };
        http_server::serve(listener, stop, move |request| self.clone().answer(request)).await;
    }

    async fn answer<B: Body>(self: Arc<Self>, request: Request<B>) -> HttpResponse {
        if request.uri().path() != PATH {
            let said = format!("not found: the metrics are at {PATH}\n");
            return error_response(StatusCode::NOT_FOUND, said);
        }
        if request.method() != Method::GET {
            return method_not_allowed();
        }
        let accept = request.headers().get_all(header::ACCEPT).iter();
        let accept: Vec<_> = accept.filter_map(|value| value.to_str().ok()).collect();
        let format = TextFormat::negotiate(&accept.join(","));
        let Ok(readings) = timeout(READ, self.read()).await else {
            let said = "timed out reading the metrics because the agent is busy: check `overlay \
                 status`, then scrape again\n"
                .to_owned();
            return error_response(StatusCode::SERVICE_UNAVAILABLE, said);
        };
        match expose(readings, format) {
            Ok(text) => response(StatusCode::OK, format.media_type(), text),
            Err(error) => error_response(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
        }
    }

    async fn read(&self) -> Readings {
        let mut last = self.last.lock().await;
        if let Some((at, readings)) = &*last
            && at.elapsed() < FRESH
        {
            return readings.clone();
        }
        let readings = self.source.read().await;
        *last = Some((Instant::now(), readings.clone()));
        readings
    }
}

#[cfg(test)]
mod tests {
    use std::{
        net::SocketAddr,
        sync::atomic::{AtomicU32, Ordering},
    };

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
    };

    use super::*;
    use crate::http_server::{HEADER_READ_TIMEOUT, MAX_CONNECTIONS};

    /// Counts how often it is read.
    #[derive(Clone, Default)]
    struct Counted(Arc<AtomicU32>);

    impl Source for Counted {
        async fn read(&self) -> Readings {
            self.0.fetch_add(1, Ordering::Relaxed);
            Readings::default()
        }
    }

    async fn start() -> (
        SocketAddr,
        Counted,
        watch::Sender<bool>,
        tokio::task::JoinHandle<()>,
    ) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = watch::channel(false);
        let source = Counted::default();
        let server = MetricsServer::new(source.clone());
        let server = tokio::spawn(server.serve(listener, stopped));
        (address, source, stop, server)
    }

    async fn ask(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("{request} HTTP/1.1\r\nHost: x\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn other_paths_and_methods_are_refused_and_nothing_is_read_for_them() {
        let (address, source, _stop, _server) = start().await;
        for (request, status) in [
            ("GET /", "404 "),
            ("GET /metrics/", "404 "),
            ("POST /metrics", "405 "),
            ("HEAD /metrics", "405 "),
        ] {
            let answer = ask(address, request).await;
            assert!(
                answer.starts_with(&format!("HTTP/1.1 {status}")),
                "{request}: {answer}"
            );
        }
        assert_eq!(source.0.load(Ordering::Relaxed), 0);
        let begun = Instant::now();
        let answer = ask(address, "GET /metrics").await;
        assert!(answer.starts_with("HTTP/1.1 200 "), "{answer}");
        assert!(
            answer.contains("\ncontent-type: text/plain; version=0.0.4"),
            "{answer}"
        );
        assert!(answer.contains("\noverlay_build_info"), "{answer}");
        ask(address, "GET /metrics?x=1").await;
        // The second is within a second, unless others had the processor.
        assert!(source.0.load(Ordering::Relaxed) == 1 || begun.elapsed() >= FRESH);
    }

    #[tokio::test]
    async fn idle_connections_in_numbers_hold_up_neither_a_scrape_nor_the_end() {
        let (address, _, stop, server) = start().await;
        let mut idle = Vec::new();
        for _ in 0..3 * MAX_CONNECTIONS {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let answer = timeout(HEADER_READ_TIMEOUT / 2, ask(address, "GET /metrics")).await;
        assert!(answer.unwrap().starts_with("HTTP/1.1 200 "));
        stop.send_replace(true);
        timeout(HEADER_READ_TIMEOUT / 2, server)
            .await
            .unwrap()
            .unwrap();
        assert!(TcpStream::connect(address).await.is_err());
    }
}
