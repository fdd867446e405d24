//! A thread for short work in many network namespaces.
//!
//! [`Netns::run`] starts a thread and a runtime for each piece of work. This one goes from namespace to
//! namespace, for work that comes thousands of times a second.

use std::{
    sync::{Arc, mpsc},
    thread,
};

use tokio::sync::oneshot;

use super::netns::{Netns, NetnsError};

/// Log target. Users filter on this name, so it does not follow the module path.
const LOG: &str = "overlay_agent::kernel::netns_visitor";

type Job = Box<dyn FnOnce() + Send>;

/// Clones share the thread, which ends with the last of them.
#[derive(Debug, Clone)]
pub struct NetnsWorker(mpsc::Sender<Job>);

impl NetnsWorker {
    /// Starts the thread. Between two visits it is in the namespace of the calling thread.
    pub fn start() -> Result<Self, NetnsError> {
        let home = Netns::current()?;
        let name = home.to_string();
        let (sender, jobs) = mpsc::channel::<Job>();
        let started = thread::Builder::new()
            .name("netns-visitor".to_owned())
            .spawn(move || {
                for job in jobs {
                    job();
                    // A thread keeps the namespace alive that it is in.
                    if let Err(error) = home.enter() {
                        tracing::error!(target: LOG,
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

    /// Runs `work` inside the namespace. It must not wait: all others wait for it.
    pub async fn run<T: Send + 'static>(
        &self,
        netns: &Arc<Netns>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, NetnsError> {
        let (sender, receiver) = oneshot::channel();
        let target = Arc::clone(netns);
        let job = move || {
            let result = target.enter().map(|()| work());
            // The caller may have given up waiting; then nobody needs the result.
            let _ = sender.send(result);
        };
        // A thread that has ended drops the sender, and so says it.
        let _ = self.0.send(Box::new(job));
        receiver.await.unwrap_or_else(|_| {
            Err(NetnsError::Panicked {
                netns: netns.to_string(),
            })
        })
    }
}
