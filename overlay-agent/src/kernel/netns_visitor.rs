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

type Visit = Box<dyn FnOnce() + Send>;

/// Clones share the thread, which ends with the last of them.
#[derive(Debug, Clone)]
pub struct NetnsVisitor(mpsc::Sender<Visit>);

impl NetnsVisitor {
    /// Starts the thread. Between two visits it is in the namespace of the calling thread.
    pub fn start() -> Result<Self, NetnsError> {
        let home = Netns::current()?;
        let name = home.to_string();
        let (visitor, visits) = mpsc::channel::<Visit>();
        let started = thread::Builder::new()
            .name("netns-visitor".to_owned())
            .spawn(move || {
                for visit in visits {
                    visit();
                    // A thread keeps the namespace alive that it is in.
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
            Ok(_) => Ok(Self(visitor)),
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
        let inside = Arc::clone(netns);
        let visit = move || {
            let done = inside.enter().map(|()| work());
            // The caller may have given up waiting; then nobody needs the result.
            let _ = sender.send(done);
        };
        // A thread that has ended drops the sender, and so says it.
        let _ = self.0.send(Box::new(visit));
        receiver.await.unwrap_or_else(|_| {
            Err(NetnsError::Panicked {
                netns: netns.to_string(),
            })
        })
    }
}
