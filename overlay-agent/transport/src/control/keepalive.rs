//! TCP keepalive settings that detect a dead peer on a control connection.

use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;

/// Idle time before the first TCP keepalive probe, and the interval between probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// `TCP_USER_TIMEOUT` in milliseconds: how long sent data may remain unacknowledged before the
/// kernel aborts the connection.
const USER_TIMEOUT_MS: u32 = 8000;

/// Enables TCP keepalive, so that the connection fails soon after the peer host goes down or
/// changes its address. A slow agent is unaffected, because its kernel still acknowledges segments.
pub fn enable(stream: &TcpStream) {
    // Errors are ignored: without these options, the request timeouts still close the connection,
    // only later.
    let _ignored = sockopt::set_socket_keepalive(stream, true)
        .and_then(|()| sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL))
        .and_then(|()| sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL))
        .and_then(|()| sockopt::set_tcp_user_timeout(stream, USER_TIMEOUT_MS));
}
