//! Creates the client for the API server. Unlike `kube`'s default client, it uses TCP keepalive, so a
//! watch without events fails soon after the API server's host goes down.

use std::time::Duration;

use anyhow::{Context as _, Result};
use hyper_util::{
    client::legacy::{Builder, connect::HttpConnector},
    rt::{TokioExecutor, TokioTimer},
};
use kube::{
    Client, Config,
    client::{Body, ConfigExt as _},
};
use tower::{BoxError, ServiceBuilder};

/// Idle time before the first TCP keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
/// The interval between unanswered probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Time without an acknowledgement after which a connection, or an attempt to connect, fails.
const TCP_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a client that uses this pod's service account.
pub async fn connect() -> Result<Client> {
    let config = Config::infer().await.context(
        "cannot find the address of the Kubernetes API server (the chart's value `apiServer` sets it)",
    )?;
    build(config)
}

/// The client does not retry, because every caller does. Its retries would hide the status code
/// behind a timeout.
fn build(config: Config) -> Result<Client> {
    anyhow::ensure!(
        config.proxy_url.is_none(),
        "cannot connect to the Kubernetes API server through a proxy: unset HTTPS_PROXY"
    );
    let connector = config.rustls_https_connector_with_connector(tcp_connector())?;
    let http = Builder::new(TokioExecutor::new())
        .pool_timer(TokioTimer::new())
        .build::<_, Body>(connector);
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.auth_layer()?)
        .layer(config.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service(http);
    Ok(Client::new(service, config.default_namespace))
}

fn tcp_connector() -> HttpConnector {
    let mut connector = HttpConnector::new();
    connector.enforce_http(false);
    connector.set_connect_timeout(Some(TCP_TIMEOUT));
    connector.set_keepalive(Some(KEEPALIVE_IDLE));
    connector.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    connector.set_tcp_user_timeout(Some(TCP_TIMEOUT));
    connector
}

#[cfg(test)]
mod tests {
    use http::Uri;
    use socket2::SockRef;
    use tokio::net::TcpListener;
    use tower::ServiceExt as _;

    use super::*;

    #[tokio::test]
    async fn connection_to_the_api_server_has_keepalive_and_a_user_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let connected = tcp_connector().oneshot(url.parse::<Uri>().unwrap()).await;
        let stream = connected.unwrap().into_inner();
        let socket = SockRef::from(&stream);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), KEEPALIVE_IDLE);
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(TCP_TIMEOUT));
    }
}
