//! Timeouts and connection limits of the control channel. They prevent any peer, authenticated or
//! not, from tying up a node's resources.

use std::time::Duration;

/// Deadline for transferring one message: a base time plus a time proportional to its length.
///
/// The deadline covers the whole message, so a peer cannot hold a connection by trickling bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferTimeout {
    pub base: Duration,
    /// Minimum transfer rate in bytes per second.
    pub min_rate: u32,
}

impl TransferTimeout {
    /// Returns the time allowed for transferring a message of `len` bytes.
    pub fn for_len(self, len: usize) -> Duration {
        let rate = u64::from(self.min_rate.max(1));
        let millis = (len as u64).saturating_mul(1000) / rate;
        self.base.saturating_add(Duration::from_millis(millis))
    }
}

/// Connection limits and timeouts of the control-channel server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerLimits {
    /// Maximum number of connections whose peer is not authenticated as a member: handshakes in
    /// progress, joins and renewals. They have a separate pool, so they cannot crowd out members.
    pub unauthenticated: usize,
    /// Maximum number of unauthenticated connections from one IP address.
    pub unauthenticated_per_source: usize,
    /// Maximum total number of connections from authenticated members.
    pub members: usize,
    /// Maximum number of connections from one member. A member uses about 8. Each change of its
    /// address leaves those behind, and the server needs up to 13 s to find that they are dead.
    pub per_member: usize,
    /// Maximum total number of Raft connections from managers. They do not count towards `members`.
    pub managers: usize,
    /// Maximum number of Raft connections from one manager.
    pub per_manager: usize,
    /// Time allowed from accepting a connection until the TLS handshake completes.
    pub handshake_timeout: Duration,
    /// How long a member's connection may be idle between requests before it is closed.
    pub idle_timeout: Duration,
    /// How often the peer of an idle connection is checked against the member list. An evicted
    /// node's idle connection is closed within this time.
    pub recheck_interval: Duration,
    /// Deadline for receiving a request and for sending a response.
    pub transfer: TransferTimeout,
    /// Time allowed for this node to handle one request.
    pub handler_timeout: Duration,
    /// Time that in-flight requests get to finish when the server shuts down.
    pub shutdown_grace: Duration,
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self {
            unauthenticated: 256,
            unauthenticated_per_source: 32,
            members: 32_768,
            per_member: 24,
            managers: 256,
            per_manager: 16,
            handshake_timeout: Duration::from_secs(5),
            idle_timeout: Duration::from_secs(120),
            recheck_interval: Duration::from_secs(2),
            transfer: TransferTimeout {
                base: Duration::from_secs(10),
                min_rate: 64 * 1024,
            },
            handler_timeout: Duration::from_secs(30),
            shutdown_grace: Duration::from_secs(5),
        }
    }
}

/// Timeouts of the control-channel client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientLimits {
    /// Time allowed for establishing the TCP connection.
    pub connect_timeout: Duration,
    /// Time allowed for the TLS handshake.
    pub handshake_timeout: Duration,
    /// How long to wait for the first byte of the response.
    pub response_timeout: Duration,
    /// Deadline for sending a request and for receiving a response.
    pub transfer: TransferTimeout,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(5),
            handshake_timeout: Duration::from_secs(5),
            // Longer than the server's `handler_timeout`, because a rejection from the server is
            // more informative than a client-side timeout.
            response_timeout: Duration::from_secs(35),
            transfer: ServerLimits::default().transfer,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_timeout_grows_with_message_length() {
        let transfer = TransferTimeout {
            base: Duration::from_secs(10),
            min_rate: 1000,
        };
        assert_eq!(transfer.for_len(0), Duration::from_secs(10));
        assert_eq!(transfer.for_len(5000), Duration::from_secs(15));
        let stopped = TransferTimeout {
            min_rate: 0,
            ..transfer
        };
        assert_eq!(stopped.for_len(2), Duration::from_secs(12));
    }
}
