//! A conversation at a known rate, for tests of what is shown of it.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Instant,
};

use anyhow::Result;

use super::{POLL_INTERVAL, Session};
use crate::lab::Netns;

/// Sends to a [`Backend`](super::Backend), which sends as much back, until it is dropped.
#[derive(Debug)]
pub struct PacedFlow(Arc<AtomicBool>);

impl PacedFlow {
    pub fn start(from: &Netns, to: SocketAddr, bytes_per_second: u32) -> Result<Self> {
        let session = from.enter(|| Session::open(to))??;
        let stop = Arc::new(AtomicBool::new(false));
        let flow = Self(stop.clone());
        let chunk = vec![7; (f64::from(bytes_per_second) * POLL_INTERVAL.as_secs_f64()) as usize];
        // Nobody waits for it: across a cut wire it ends with the session's patience.
        thread::spawn(move || {
            let mut next = Instant::now();
            while !stop.load(Ordering::Relaxed) && session.echo(&chunk).is_ok() {
                next = (next + POLL_INTERVAL).max(Instant::now());
                thread::sleep(next.saturating_duration_since(Instant::now()));
            }
        });
        Ok(flow)
    }
}

impl Drop for PacedFlow {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
