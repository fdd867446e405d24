//! Creates the client for the API server. Unlike `kube`'s default client, it uses TCP keepalive, so a
//! watch without events fails soon after the API server's host goes down.

use std::{io, net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result};
use http::Uri;
use hyper_util::{
    client::legacy::Builder,
    rt::{TokioExecutor, TokioIo, TokioTimer},
};
use kube::{
    Client, Config,
    client::{Body, ConfigExt as _},
};
use overlay_transport::{control::socket::client_socket, lookup};
use socket2::{SockRef, TcpKeepalive};
use tokio::{net::TcpStream, time::timeout};
use tower::{BoxError, ServiceBuilder, service_fn};

/// Idle time before the first TCP keepalive probe.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
/// The interval between unanswered probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Time without an acknowledgement after which a connection, or an attempt to connect, fails.
const TCP_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of addresses among which [`TCP_TIMEOUT`] is divided.
const MAX_TIMEOUT_SHARES: usize = 6;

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
    let connector = config.rustls_https_connector_with_connector(service_fn(connect_tcp))?;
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

/// Tries each address of the API server in turn. The connection bypasses the host's exit route.
async fn connect_tcp(uri: Uri) -> io::Result<TokioIo<TcpStream>> {
    let default_port = if uri.scheme_str() == Some("http") {
        80
    } else {
        443
    };
    let port = uri.port_u16().unwrap_or(default_port);
    let addresses = lookup::resolve(uri.host().unwrap_or_default()).await?;
    let share = TCP_TIMEOUT / addresses.len().clamp(1, MAX_TIMEOUT_SHARES) as u32;
    let mut last_error = io::Error::other("the host name has no IP address");
    for address in addresses {
        match timeout(share, connect_socket(SocketAddr::new(address, port))).await {
            Ok(Ok(stream)) => return Ok(TokioIo::new(stream)),
            Ok(Err(error)) => last_error = error,
            Err(elapsed) => last_error = elapsed.into(),
        }
    }
    Err(last_error)
}

async fn connect_socket(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = client_socket(address)?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE);
    SockRef::from(&socket).set_tcp_keepalive(&keepalive.with_interval(KEEPALIVE_INTERVAL))?;
    SockRef::from(&socket).set_tcp_user_timeout(Some(TCP_TIMEOUT))?;
    socket.connect(address).await
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn connection_to_the_api_server_has_keepalive_and_a_user_timeout() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let connected = connect_tcp(url.parse().unwrap()).await;
        let stream = connected.unwrap().into_inner();
        let socket = SockRef::from(&stream);
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), KEEPALIVE_IDLE);
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(TCP_TIMEOUT));
    }
}
