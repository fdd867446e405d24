//! The shutdown signal for a node's tasks.

use tokio::sync::watch;

/// A flag that is set once, when the node stops. Clones share the flag.
#[derive(Clone)]
pub(super) struct StopSignal(watch::Sender<bool>);

impl StopSignal {
    pub fn new() -> Self {
        Self(watch::Sender::new(false))
    }

    pub fn trigger(&self) {
        self.0.send_replace(true);
    }

    pub fn subscribe(&self) -> watch::Receiver<bool> {
        self.0.subscribe()
    }

    pub async fn stopped(&self) {
        // The channel cannot close while `self` holds a sender.
        let mut stopped = self.subscribe();
        let _stopped = stopped.wait_for(|stop| *stop).await;
    }

    pub fn is_stopped(&self) -> bool {
        *self.0.borrow()
    }
}
