use std::time::Duration;

/// How much, how long and how many.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ApiLimits {
    /// Connections of root.
    pub root_connections: usize,
    /// Connections of all others: they do not take root's places.
    pub user_connections: usize,
    /// Connections that wait for a place.
    pub queued_connections: usize,
    /// For a place to become free.
    pub queue_timeout: Duration,
    /// Connections that read events, of anyone.
    pub event_streams: usize,
    /// For the head of a request to come.
    pub header_timeout: Duration,
    /// For the body of a request to come.
    pub body_timeout: Duration,
    /// For the answer to be found.
    pub handler_timeout: Duration,
    /// For the caller to take the answer.
    pub write_timeout: Duration,
    /// Bytes of a request's body.
    pub body_bytes: usize,
    /// The same where the body is a backup.
    pub backup_bytes: usize,
    /// For requests under way when the server stops.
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
            // A join waits for managers, and a manager for its quorum.
            handler_timeout: Duration::from_secs(120),
            write_timeout: Duration::from_secs(30),
            body_bytes: 256 * 1024,
            backup_bytes: 96 * 1024 * 1024,
            shutdown_grace: Duration::from_secs(5),
        }
    }
}
