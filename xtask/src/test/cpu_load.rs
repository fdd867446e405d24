//! Generates CPU load for `--busy`, to expose timing-sensitive tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

/// Keeps busy-loop threads running until it is dropped.
pub struct CpuLoad(Arc<AtomicBool>);

impl CpuLoad {
    pub fn start(loops: usize) -> Self {
        let running = Arc::new(AtomicBool::new(true));
        for _ in 0..loops {
            let running = Arc::clone(&running);
            thread::spawn(move || while running.load(Ordering::Relaxed) {});
        }
        Self(running)
    }
}

impl Drop for CpuLoad {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}
