//! A worker thread that runs short jobs in many network namespaces.
//!
//! [`Netns::run`] starts a thread and a runtime for each job. This worker instead switches one
//! thread between namespaces, which is fast enough for thousands of jobs per second.

use std::{
    sync::{Arc, mpsc},
    thread,
};

use tokio::sync::oneshot;

use super::netns::{Netns, NetnsError};

type Job = Box<dyn FnOnce() + Send>;

/// A handle to the worker thread. Clones share the thread, which exits when the last clone is
/// dropped.
#[derive(Debug, Clone)]
pub struct NetnsWorker(mpsc::Sender<Job>);

impl NetnsWorker {
    /// Starts the worker thread. Between jobs, it stays in the calling thread's network namespace.
    pub fn start() -> Result<Self, NetnsError> {
        let home = Netns::current()?;
        let name = home.to_string();
        let (sender, jobs) = mpsc::channel::<Job>();
        let started = thread::Builder::new()
            .name("netns-visitor".to_owned())
            .spawn(move || {
                for job in jobs {
                    job();
                    // Leave the job's namespace, because a thread keeps its current namespace
                    // alive.
                    if let Err(error) = home.enter() {
                        tracing::error!(
                            "the network namespace worker thread failed to return to its own \
                             namespace and is stopping: {error}"
                        );
                        return;
                    }
                }
            });
        match started {
            Ok(_) => Ok(Self(sender)),
            Err(error) => Err(NetnsError::Thread { netns: name, error }),
        }
    }

    /// Runs `work` inside the namespace. `work` must not block, because all jobs share one thread.
    pub async fn run<T: Send + 'static>(
        &self,
        netns: &Arc<Netns>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, NetnsError> {
        let (sender, receiver) = oneshot::channel();
        let target = Arc::clone(netns);
        let job = move || {
            let result = target.enter().map(|()| work());
            // Sending fails only if the caller has stopped waiting for the result.
            let _ = sender.send(result);
        };
        // If the thread has exited, the job and its `sender` are dropped, and `receiver` returns an
        // error.
        let _ = self.0.send(Box::new(job));
        receiver.await.unwrap_or_else(|_| {
            Err(NetnsError::Panicked {
                netns: netns.to_string(),
            })
        })
    }
}
