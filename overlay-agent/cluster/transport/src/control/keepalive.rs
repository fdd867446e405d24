//! TCP keepalive settings that detect a dead peer on a control connection.

use std::time::Duration;

use rustix::net::sockopt;
use tokio::net::TcpStream;

/// Idle time before the first TCP keepalive probe. It is longer than a long poll, so that a working
/// long poll causes no probes.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(6);
/// The interval between unanswered probes. The kernel checks [`USER_TIMEOUT_MS`] at each probe.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// `TCP_USER_TIMEOUT` in milliseconds: how long sent data may remain unacknowledged before the
/// kernel aborts the connection.
const USER_TIMEOUT_MS: u32 = 8000;

/// Enables TCP keepalive, so that the connection fails soon after the peer host goes down or
/// changes its address. A slow agent is unaffected, because its kernel still acknowledges segments.
pub fn enable(stream: &TcpStream) {
    // Errors are ignored: without these options, the request timeouts still close the connection,
    // only later.
    let _ignored = sockopt::set_socket_keepalive(stream, true)
        .and_then(|()| sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE))
        .and_then(|()| sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL))
        .and_then(|()| sockopt::set_tcp_user_timeout(stream, USER_TIMEOUT_MS));
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;
    use crate::control::request_handler::{LONG_POLL_MARGIN, LONG_POLL_TIMEOUT};

    #[tokio::test]
    async fn keepalive_probes_start_after_a_long_poll_and_fail_before_its_margin_ends() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
        let stream = stream.unwrap();
        enable(&stream);
        let idle = sockopt::tcp_keepidle(&stream).unwrap();
        let interval = sockopt::tcp_keepintvl(&stream).unwrap();
        let limit = Duration::from_millis(sockopt::tcp_user_timeout(&stream).unwrap().into());
        assert!(LONG_POLL_TIMEOUT < idle && idle + interval < limit);
        assert!(limit + interval <= LONG_POLL_TIMEOUT + LONG_POLL_MARGIN);
    }
}
