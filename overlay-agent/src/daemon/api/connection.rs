//! What a request knows of the connection that it came by.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;

/// What a request knows of its connection.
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

    /// Whether it has said so.
    pub fn is_streaming(&self) -> bool {
        self.streaming.load(Ordering::Relaxed)
    }

    /// The answer has no end of its own: only the caller or the server ends it.
    pub fn mark_streaming(&self) {
        self.streaming.store(true, Ordering::Relaxed);
    }
}

/// Returns when the server shall stop.
pub async fn wait_for_stop(mut stop: watch::Receiver<bool>) {
    // An error is that nobody is left who could say so.
    let _ = stop.wait_for(|stop| *stop).await;
}
