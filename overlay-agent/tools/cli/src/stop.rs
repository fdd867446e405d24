//! Catches the signals that ask a command to exit, so that it can stop cleanly.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use tokio::{
    runtime,
    signal::unix::{Signal, SignalKind, signal},
};

/// SIGINT, SIGTERM and SIGHUP, for a command that must clean up before it exits.
pub struct ExitSignals([Signal; 3]);

impl ExitSignals {
    /// From now on, the signals no longer end the process.
    pub fn watch() -> std::io::Result<Self> {
        let [first, second, third] = [
            SignalKind::interrupt(),
            SignalKind::terminate(),
            SignalKind::hangup(),
        ]
        .map(signal);
        Ok(Self([first?, second?, third?]))
    }

    pub async fn next(&mut self) {
        let [first, second, third] = &mut self.0;
        tokio::select! {
            _ = first.recv() => {}
            _ = second.recv() => {}
            _ = third.recv() => {}
        }
    }
}

/// A flag that is set permanently when the process receives SIGINT or SIGTERM.
#[derive(Debug, Clone)]
pub struct StopSignal(Arc<AtomicBool>);

impl StopSignal {
    /// Starts listening for the signals on a dedicated thread. Reconciliation steps are blocking
    /// system calls, so the main runtime would not get to poll for signals.
    pub fn watch() -> std::io::Result<Self> {
        let stop = Self(Arc::default());
        let flag = stop.clone();
        let (ready, wait) = std::sync::mpsc::channel();
        thread::Builder::new()
            .name("signals".into())
            .spawn(move || {
                let listen = async {
                    let mut interrupt = signal(SignalKind::interrupt())?;
                    let mut terminate = signal(SignalKind::terminate())?;
                    let _ = ready.send(Ok(()));
                    tokio::select! {
                        _ = interrupt.recv() => {}
                        _ = terminate.recv() => {}
                    }
                    flag.0.store(true, Ordering::Relaxed);
                    Ok(())
                };
                let runtime = runtime::Builder::new_current_thread().enable_all().build();
                if let Err(error) = runtime.and_then(|it| it.block_on(listen)) {
                    let _ = ready.send(Err(error));
                }
            })?;
        wait.recv().unwrap_or(Ok(()))?;
        Ok(stop)
    }

    pub fn is_requested(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
