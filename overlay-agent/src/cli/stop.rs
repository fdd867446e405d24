//! Records SIGINT and SIGTERM, so that a reconciliation can stop cleanly between two steps.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
};

use tokio::signal::unix::{SignalKind, signal};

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
                let watching = tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .and_then(|runtime| {
                        let _guard = runtime.enter();
                        let interrupt = signal(SignalKind::interrupt())?;
                        let terminate = signal(SignalKind::terminate())?;
                        drop(_guard);
                        Ok((runtime, interrupt, terminate))
                    });
                match watching {
                    Ok((runtime, mut interrupt, mut terminate)) => {
                        let _ = ready.send(Ok(()));
                        runtime.block_on(async {
                            tokio::select! {
                                _ = interrupt.recv() => {}
                                _ = terminate.recv() => {}
                            }
                        });
                        flag.0.store(true, Ordering::Relaxed);
                    }
                    Err(error) => {
                        let _ = ready.send(Err(error));
                    }
                }
            })?;
        wait.recv().unwrap_or(Ok(()))?;
        Ok(stop)
    }

    pub fn is_requested(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
