//! Serves the metrics over HTTP.

use std::{sync::Arc, time::Duration};

use hyper::{Method, Request, StatusCode, body::Body, header};
use overlay_config::METRICS_CACHE_TTL;
use overlay_server_sockets::http_server::{
    self, HttpResponse, error_response, method_not_allowed, response,
};
use tokio::{
    net::TcpListener,
    sync::{Mutex, watch},
    time::{Instant, timeout},
};

use super::{TextFormat, exposition::encode_metrics, readings::Readings};

pub const PATH: &str = "/metrics";

/// Time allowed for collecting the metrics. It is below Prometheus's scrape timeout of 10 seconds.
const READ_TIMEOUT: Duration = Duration::from_secs(8);

/// Supplies the metric values for a scrape.
pub trait MetricsSource: Send + Sync + 'static {
    fn read(&self) -> impl Future<Output = Readings> + Send;
}

/// HTTP server that responds to Prometheus scrapes with the values of a [`MetricsSource`].
pub struct MetricsServer<S> {
    source: S,
    /// The most recent readings and the time at which they were collected.
    cache: Mutex<Option<(Instant, Readings)>>,
}

impl<S: MetricsSource> MetricsServer<S> {
    pub fn new(source: S) -> Arc<Self> {
        Arc::new(Self {
            source,
            cache: Mutex::new(None),
        })
    }

    /// Serves until `stop` becomes true or its sender is dropped, then aborts any open connections.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, mut stop: watch::Receiver<bool>) {
        let stop = async move { drop(stop.wait_for(|stop| *stop).await) };
        http_server::serve(listener, stop, move |request| self.clone().handle(request)).await;
    }

    async fn handle<B: Body>(self: Arc<Self>, request: Request<B>) -> HttpResponse {
        if request.uri().path() != PATH {
            let message = format!("not found: the metrics are at {PATH}\n");
            return error_response(StatusCode::NOT_FOUND, message);
        }
        if request.method() != Method::GET {
            return method_not_allowed();
        }
        let accept = request.headers().get_all(header::ACCEPT).iter();
        let accept: Vec<_> = accept.filter_map(|value| value.to_str().ok()).collect();
        let format = TextFormat::negotiate(&accept.join(","));
        let Ok(readings) = timeout(READ_TIMEOUT, self.read_cached()).await else {
            let message =
                "timed out reading the metrics because the agent is busy: check `overlay \
                 status`, then scrape again\n"
                    .to_owned();
            return error_response(StatusCode::SERVICE_UNAVAILABLE, message);
        };
        match encode_metrics(readings, format) {
            Ok(text) => response(StatusCode::OK, format.media_type(), text),
            Err(error) => error_response(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
        }
    }

    async fn read_cached(&self) -> Readings {
        let mut cache = self.cache.lock().await;
        if let Some((at, readings)) = &*cache
            && at.elapsed() < METRICS_CACHE_TTL
        {
            return readings.clone();
        }
        let readings = self.source.read().await;
        *cache = Some((Instant::now(), readings.clone()));
        readings
    }
}

#[cfg(test)]
mod tests {
    use std::{
        net::SocketAddr,
        sync::atomic::{AtomicU32, Ordering},
    };

    use overlay_server_sockets::http_server::{HEADER_READ_TIMEOUT, MAX_CONNECTIONS};
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpStream,
    };

    use super::*;

    /// A metrics source that counts how often it is read.
    #[derive(Clone, Default)]
    struct CountingSource(Arc<AtomicU32>);

    impl MetricsSource for CountingSource {
        async fn read(&self) -> Readings {
            self.0.fetch_add(1, Ordering::Relaxed);
            Readings::default()
        }
    }

    async fn start() -> (
        SocketAddr,
        CountingSource,
        watch::Sender<bool>,
        tokio::task::JoinHandle<()>,
    ) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (stop, stopped) = watch::channel(false);
        let source = CountingSource::default();
        let server = MetricsServer::new(source.clone());
        let server = tokio::spawn(server.serve(listener, stopped));
        (address, source, stop, server)
    }

    async fn send_request(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request = format!("{request} HTTP/1.1\r\nHost: x\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    #[tokio::test]
    async fn only_get_requests_for_the_metrics_path_collect_metrics() {
        let (address, source, _stop, _server) = start().await;
        for (request, status) in [
            ("GET /", "404 "),
            ("GET /metrics/", "404 "),
            ("POST /metrics", "405 "),
            ("HEAD /metrics", "405 "),
        ] {
            let response = send_request(address, request).await;
            assert!(
                response.starts_with(&format!("HTTP/1.1 {status}")),
                "{request}: {response}"
            );
        }
        assert_eq!(source.0.load(Ordering::Relaxed), 0);
        let started = Instant::now();
        let response = send_request(address, "GET /metrics").await;
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
        assert!(
            response.contains("\ncontent-type: text/plain; version=0.0.4"),
            "{response}"
        );
        assert!(response.contains("\noverlay_build_info"), "{response}");
        send_request(address, "GET /metrics?x=1").await;
        // The second scrape is served from the cache, unless a busy machine delayed it past the
        // TTL.
        assert!(source.0.load(Ordering::Relaxed) == 1 || started.elapsed() >= METRICS_CACHE_TTL);
    }

    #[tokio::test]
    async fn idle_connections_block_neither_scrape_nor_shutdown() {
        let (address, _, stop, server) = start().await;
        let mut idle = Vec::new();
        for _ in 0..3 * MAX_CONNECTIONS {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        let response = timeout(
            HEADER_READ_TIMEOUT / 2,
            send_request(address, "GET /metrics"),
        )
        .await;
        assert!(response.unwrap().starts_with("HTTP/1.1 200 "));
        stop.send_replace(true);
        timeout(HEADER_READ_TIMEOUT / 2, server)
            .await
            .unwrap()
            .unwrap();
        assert!(TcpStream::connect(address).await.is_err());
    }
}
