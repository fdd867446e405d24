//! How a connection notices that the other host is gone.

use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;

/// The time between two questions of the kernel to a host that sends nothing.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(4);
/// How long a host may acknowledge nothing, in milliseconds.
const USER_TIMEOUT_MS: u32 = 8000;

/// Ends the connection soon after the other host has gone, or has got another address. An agent may
/// take much longer to answer, because its kernel acknowledges what it was sent.
pub fn enable(stream: &TcpStream) {
    // Without these options the limits of the calls end the connection, later.
    let _ignored = sockopt::set_socket_keepalive(stream, true)
        .and_then(|()| sockopt::set_tcp_keepidle(stream, KEEPALIVE_INTERVAL))
        .and_then(|()| sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL))
        .and_then(|()| sockopt::set_tcp_user_timeout(stream, USER_TIMEOUT_MS));
}
