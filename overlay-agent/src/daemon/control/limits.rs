//! Limits on time, size and number, so that no peer, admitted or not, can keep a node busy.

use std::time::Duration;

/// How fast a message must pass: a fixed time, and more for a long one. The limit covers the whole
/// message, so a peer cannot keep a connection by a byte now and then.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferTimeout {
    pub base: Duration,
    /// Bytes per second.
    pub min_rate: u32,
}

impl TransferTimeout {
    /// The time that a message of `len` bytes may take.
    pub fn for_len(self, len: usize) -> Duration {
        let rate = u64::from(self.min_rate.max(1));
        let millis = (len as u64).saturating_mul(1000) / rate;
        self.base.saturating_add(Duration::from_millis(millis))
    }
}

/// Limits of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerLimits {
    /// The number of connections that are not, or not yet, a member's: handshakes, joins and
    /// renewals. Their permits are separate, so that strangers do not take those of members.
    pub unauthenticated: usize,
    /// The number of strangers' connections from one address.
    pub unauthenticated_per_source: usize,
    /// The number of members' connections.
    pub members: usize,
    /// The number of connections of one member.
    pub per_member: usize,
    /// The number of managers' connections for raft. Their permits are separate.
    pub managers: usize,
    /// The number of raft connections of one manager.
    pub per_manager: usize,
    /// The time from the first byte to the end of the handshake.
    pub handshake_timeout: Duration,
    /// How long a member may be silent between two requests.
    pub idle_timeout: Duration,
    /// How often a silent member is looked up in the roster. An evicted node's connection is closed
    /// after this time at most.
    pub recheck_interval: Duration,
    /// How fast a request must arrive and an answer must be received.
    pub transfer: TransferTimeout,
    /// How long this node may take to find the answer.
    pub handler_timeout: Duration,
    /// How long requests under way may take when the server stops.
    pub shutdown_grace: Duration,
}

impl Default for ServerLimits {
    fn default() -> Self {
        Self {
            unauthenticated: 256,
            unauthenticated_per_source: 32,
            members: 32_768,
            per_member: 8,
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

/// Limits of a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClientLimits {
    /// How long TCP may take to connect.
    pub connect_timeout: Duration,
    /// How long the TLS handshake may take.
    pub handshake_timeout: Duration,
    /// How long the server may take to begin its answer.
    pub response_timeout: Duration,
    /// How fast a request must be received and an answer must arrive.
    pub transfer: TransferTimeout,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(5),
            handshake_timeout: Duration::from_secs(5),
            // This is longer than a server takes, because its refusal says more than a timeout.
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
