//! Resource limits and timeouts of the local API server.

use std::time::Duration;

/// Limits on the API server's connection counts, request sizes and request durations.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ApiLimits {
    /// Maximum number of connections from root that are served concurrently.
    pub root_connections: usize,
    /// Maximum number of connections from other users that are served concurrently. This limit is
    /// separate so that other users cannot lock out root.
    pub user_connections: usize,
    /// Maximum number of accepted connections that wait to be served.
    pub queued_connections: usize,
    /// Maximum time that an accepted connection waits to be served.
    pub queue_timeout: Duration,
    /// Maximum number of concurrent event streams, across all users.
    pub event_streams: usize,
    /// Maximum time to receive the request headers.
    pub header_timeout: Duration,
    /// Maximum time to receive the request body.
    pub body_timeout: Duration,
    /// Maximum time for the backend to produce a response.
    pub handler_timeout: Duration,
    /// Time allowed for the client to read the response. It is added to the header, body and
    /// handler timeouts to form the connection's overall timeout.
    pub write_timeout: Duration,
    /// Maximum size of a request body, in bytes.
    pub body_bytes: usize,
    /// Maximum size of a restore request's body, in bytes. That body contains a backup.
    pub backup_bytes: usize,
    /// Time for which requests in progress may continue after shutdown starts.
    pub shutdown_grace: Duration,
}

impl Default for ApiLimits {
    fn default() -> Self {
        Self {
            root_connections: 128,
            user_connections: 64,
            queued_connections: 1024,
            queue_timeout: Duration::from_secs(60),
            event_streams: 32,
            header_timeout: Duration::from_secs(5),
            body_timeout: Duration::from_secs(30),
            // Some calls are slow: a join waits for the managers, and a manager waits for a quorum.
            handler_timeout: Duration::from_secs(120),
            write_timeout: Duration::from_secs(30),
            body_bytes: 256 * 1024,
            backup_bytes: 96 * 1024 * 1024,
            shutdown_grace: Duration::from_secs(5),
        }
    }
}
