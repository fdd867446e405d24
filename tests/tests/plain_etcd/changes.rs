//! Creates networks in the background, and records which of them the cluster confirmed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver},
    },
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result};
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT},
    lab::command,
};

const MAX_CHANGES: usize = 2000;
const PAUSE: Duration = Duration::from_millis(50);

/// A series of changes that runs until it is stopped or dropped. A change that fails is skipped.
pub struct Changes {
    stop: Arc<AtomicBool>,
    confirmations: Receiver<String>,
    confirmed: Vec<String>,
}

impl Changes {
    /// Starts creating networks through `manager`. Their names start with `stem`.
    pub fn start(cluster: &Cluster, manager: u32, stem: &str) -> Result<Self> {
        let mut commands = Vec::new();
        for number in 0..MAX_CHANGES {
            let name = format!("{stem}-{number}");
            let create = cluster.command(manager, &["network", "create", &name])?;
            commands.push((name, create));
        }
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let (confirm, confirmations) = mpsc::channel();
        thread::spawn(move || {
            for (name, mut create) in commands {
                if stopped.load(Ordering::Relaxed) {
                    break;
                }
                if command::capture(&mut create, COMMAND_TIMEOUT).is_ok() {
                    let _dropped = confirm.send(name);
                }
                thread::sleep(PAUSE);
            }
        });
        Ok(Self {
            stop,
            confirmations,
            confirmed: Vec::new(),
        })
    }

    /// Waits until the cluster has confirmed `count` more changes.
    pub fn wait_for_more(&mut self, count: usize) -> Result<()> {
        self.confirmed.extend(self.confirmations.try_iter());
        for _ in 0..count {
            let name = self.confirmations.recv_timeout(SETTLE_TIMEOUT);
            self.confirmed.push(name.context("no change is confirmed")?);
        }
        Ok(())
    }

    /// Stops the series, and returns the names of all networks whose creation was confirmed.
    pub fn stop(mut self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.confirmed.extend(self.confirmations.iter());
        std::mem::take(&mut self.confirmed)
    }
}

impl Drop for Changes {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
