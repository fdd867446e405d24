//! Decides whether the service backends behind a path can receive connections.
//!
//! A node's probe endpoint disappears when its agent stops, but its containers keep running. If a
//! node stops replying, the prober therefore also requests a TCP connection to its agent's port.
//! "Connection refused" shows that the host is still up.

/// A path fails its check after more than this many rounds without a reply.
pub const MAX_UNANSWERED_ROUNDS: u8 = 3;
/// The number of rounds that a restarted agent has, after it first accepts a TCP connection, to
/// bring up its probe endpoint.
const STARTUP_GRACE_ROUNDS: u8 = 15;

/// The result of a TCP connection attempt to a node's agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectOutcome {
    AgentUp,
    /// The host refused the connection, so it is up but its agent is not running.
    HostOnly,
    NoResponse,
}

/// The health check of a path to service backends. A reply resets it to the default.
#[derive(Debug, Clone, Copy, Default)]
pub struct BackendCheck {
    /// The number of rounds since the last probe reply or other evidence that the host is up.
    unanswered: u8,
    /// Whether the peer's agent was found to be down. When it starts again, it needs time to create
    /// its probe endpoint.
    is_agent_down: bool,
    /// The number of remaining rounds in which a missing reply is not counted.
    grace_rounds: u8,
}

impl BackendCheck {
    pub const fn has_failed(self) -> bool {
        self.unanswered > MAX_UNANSWERED_ROUNDS
    }

    pub const fn is_suspect(self) -> bool {
        self.unanswered > 0 && !self.has_failed()
    }

    /// Counts a round as unanswered until a reply arrives. A closed path has no grace period.
    pub const fn start_round(&mut self, is_open: bool) {
        match self.grace_rounds.checked_sub(1) {
            Some(left) if is_open => self.grace_rounds = left,
            _ => self.unanswered = self.unanswered.saturating_add(1),
        }
    }

    /// Gives a path that has received its keys the full timeout. A path that has already failed
    /// needs a reply.
    pub const fn on_opened(&mut self) {
        if !self.has_failed() {
            self.unanswered = 0;
        }
    }

    /// Handles a reply that came through the data path, but not from the probe endpoint.
    pub const fn on_host_reply(&mut self) {
        self.unanswered = 0;
    }

    pub const fn on_connect(&mut self, outcome: ConnectOutcome) {
        match outcome {
            _ if !self.is_suspect() => {}
            ConnectOutcome::HostOnly => (self.unanswered, self.is_agent_down) = (0, true),
            ConnectOutcome::AgentUp if self.is_agent_down => {
                (self.unanswered, self.is_agent_down) = (0, false);
                self.grace_rounds = STARTUP_GRACE_ROUNDS;
            }
            ConnectOutcome::AgentUp | ConnectOutcome::NoResponse => {}
        }
    }
}
