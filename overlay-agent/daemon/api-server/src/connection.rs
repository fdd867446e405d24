//! Per-connection state that the API server shares with its request handlers.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;

/// Gives a request handler the server's stop signal, and lets it mark its connection as streaming.
pub struct ConnectionContext {
    pub stop: watch::Receiver<bool>,
    streaming: AtomicBool,
}

impl ConnectionContext {
    pub fn new(stop: watch::Receiver<bool>) -> Self {
        Self {
            stop,
            streaming: AtomicBool::new(false),
        }
    }

    /// Returns whether a handler has called [`Self::mark_streaming`].
    pub fn is_streaming(&self) -> bool {
        self.streaming.load(Ordering::Relaxed)
    }

    /// Marks the response as an open-ended stream, which exempts the connection from its overall
    /// timeout.
    pub fn mark_streaming(&self) {
        self.streaming.store(true, Ordering::Relaxed);
    }
}

/// Waits until `stop` becomes true or its sender is dropped.
pub async fn wait_for_stop(mut stop: watch::Receiver<bool>) {
    // An error means that the sender was dropped, which also counts as a stop request.
    let _ = stop.wait_for(|stop| *stop).await;
}
