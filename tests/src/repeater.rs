//! Repeats an action in the background, to keep a value of a model current.

use std::{
    sync::mpsc::{self, RecvTimeoutError, Sender},
    thread,
    time::Duration,
};

const INTERVAL: Duration = Duration::from_millis(200);

/// A thread that runs an action five times per second, until this value is dropped.
#[derive(Debug)]
pub struct Repeater {
    _stop: Sender<()>,
}

impl Repeater {
    /// Runs `action` for the first time before returning.
    pub fn start(mut action: impl FnMut() + Send + 'static) -> Self {
        action();
        let (stop, stopped) = mpsc::channel();
        thread::spawn(move || {
            while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                action();
            }
        });
        Self { _stop: stop }
    }
}
