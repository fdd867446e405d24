//! A TCP flow with a known rate, for testing flow monitoring.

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

/// A flow that sends at a fixed rate to a [`Backend`](super::Backend), which echoes the data. It
/// stops when dropped.
#[derive(Debug)]
pub struct PacedFlow(Arc<AtomicBool>);

impl PacedFlow {
    pub fn start(from: &Netns, to: SocketAddr, bytes_per_second: u32) -> Result<Self> {
        let session = from.enter(|| Session::open(to))??;
        let stop = Arc::new(AtomicBool::new(false));
        let flow = Self(stop.clone());
        let chunk = vec![7; (f64::from(bytes_per_second) * POLL_INTERVAL.as_secs_f64()) as usize];
        // The thread is never joined. If the link is down, it exits when the session's I/O times
        // out.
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
