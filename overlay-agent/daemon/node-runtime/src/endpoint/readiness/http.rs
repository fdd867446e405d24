//! Sends an HTTP health check to a backend from inside its network namespace.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use overlay_kernel::namespaces::{netns::Netns, netns_worker::NetnsWorker};
use overlay_node::LocalBackend;
use overlay_service::http_check::{HttpCheck, HttpFailure, evaluate_response};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpSocket, TcpStream},
    time::timeout,
};

/// Time limit for connecting and receiving the status line.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Time limit for reading the rest of the response. Closing a socket with unread data resets the
/// connection, which many servers log as an error.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);
const MAX_RESPONSE_BYTES: u64 = 16 * 1024;

pub async fn check(
    worker: &NetnsWorker,
    backend: &LocalBackend,
    check: &HttpCheck,
    port: u16,
) -> Result<(), HttpFailure> {
    let exchange = async {
        let connected = connect(worker, backend, port).await;
        let (mut stream, server) = connected.ok_or(HttpFailure::NoConnection)?;
        let sent = stream.write_all(check.request(server).as_bytes()).await;
        sent.map_err(|_| HttpFailure::InvalidResponse)?;
        let (mut stream, mut response) = (stream.take(MAX_RESPONSE_BYTES), Vec::new());
        while let Ok(1..) = stream.read_buf(&mut response).await {
            if let Some(result) = evaluate_response(&response) {
                return Ok((result, stream));
            }
        }
        Err(HttpFailure::InvalidResponse)
    };
    let outcome = timeout(TIMEOUT, exchange).await;
    let (result, mut stream) = outcome.map_err(|_| HttpFailure::Timeout)??;
    let _unfinished = timeout(CLOSE_TIMEOUT, stream.read_to_end(&mut Vec::new())).await;
    result
}

/// Connects to the first of the backend's addresses that accepts the connection.
async fn connect(
    worker: &NetnsWorker,
    backend: &LocalBackend,
    port: u16,
) -> Option<(TcpStream, SocketAddr)> {
    let netns = Arc::new(Netns::open(&backend.netns).ok()?);
    for &address in &backend.addresses {
        let open = move || {
            let socket = match address.is_ipv4() {
                true => TcpSocket::new_v4()?,
                false => TcpSocket::new_v6()?,
            };
            // Binding fails unless the address is local, so the request cannot leave the namespace.
            socket.bind((address, 0).into())?;
            io::Result::Ok(socket)
        };
        let server = SocketAddr::new(address, port);
        if let Ok(Ok(socket)) = worker.run(&netns, open).await
            && let Ok(stream) = socket.connect(server).await
        {
            return Some((stream, server));
        }
    }
    None
}
