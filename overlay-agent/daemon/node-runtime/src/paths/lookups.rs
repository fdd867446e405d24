//! Looks up the DNS names of other nodes with the host's resolver.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use overlay_node::RouteInput;
use overlay_transport::lookup;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{action_queues::ActionQueues, machine::SharedMachine};

/// Maximum number of running lookups of each queue.
const MAX_CONCURRENT_LOOKUPS: usize = 8;
/// Maximum number of names that wait in each queue. The state machine repeats a dropped lookup.
const MAX_PENDING_LOOKUPS: usize = 256;

/// The names that wait for a lookup. The managers' names have their own queue, because a compromised
/// worker can announce names whose lookups are slow.
#[derive(Default)]
pub(crate) struct LookupQueues {
    managers: LookupQueue,
    workers: LookupQueue,
}

impl LookupQueues {
    pub fn push(&self, name: String, is_manager: bool) {
        let queue = match is_manager {
            true => &self.managers,
            false => &self.workers,
        };
        let mut names = queue.names.lock();
        if names.len() < MAX_PENDING_LOOKUPS && !names.contains(&name) {
            names.push_back(name);
            queue.queued.notify_one();
        }
    }

    /// Runs `look_up` for each queued name. Its future must return that name.
    async fn serve<F: Future<Output = String>>(&self, look_up: impl Fn(String) -> F) {
        tokio::join!(self.managers.serve(&look_up), self.workers.serve(&look_up));
    }
}

#[derive(Default)]
struct LookupQueue {
    /// The oldest name is first.
    names: Mutex<VecDeque<String>>,
    queued: Notify,
}

impl LookupQueue {
    async fn serve<F: Future<Output = String>>(&self, look_up: &impl Fn(String) -> F) {
        let (mut running, mut names) = (FuturesUnordered::new(), BTreeSet::new());
        loop {
            while running.len() < MAX_CONCURRENT_LOOKUPS {
                let Some(name) = self.pop() else {
                    break;
                };
                if names.insert(name.clone()) {
                    running.push(look_up(name));
                }
            }
            tokio::select! {
                () = self.queued.notified() => {}
                Some(name) = running.next() => {
                    names.remove(&name);
                }
            }
        }
    }

    fn pop(&self) -> Option<String> {
        self.names.lock().pop_front()
    }
}

/// Looks up each queued name, and passes its addresses to the state machine.
pub(crate) async fn run(machine: Arc<SharedMachine>, queues: Arc<ActionQueues>) {
    let look_up = move |name: String| resolve_and_record(machine.clone(), name);
    queues.lookups.serve(look_up).await;
}

async fn resolve_and_record(machine: Arc<SharedMachine>, name: String) -> String {
    let found = lookup::resolve(&name).await.unwrap_or_else(|error| {
        tracing::debug!(%name, %error, "failed to look up the name of a node; retrying");
        Vec::new()
    });
    let input = RouteInput::Lookup {
        name: &name,
        found: &found,
    };
    machine.update(|it, now, rng| it.update_routes(input, now, rng));
    name
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn slow_names_of_workers_do_not_delay_the_name_of_a_manager() {
        let queues = LookupQueues::default();
        for n in 0..MAX_PENDING_LOOKUPS {
            queues.push(format!("slow-{n}.test"), false);
        }
        queues.push("manager.test".into(), true);
        let started = Mutex::new(Vec::new());
        let serving = queues.serve(|name| {
            started.lock().push(name);
            pending::<String>()
        });
        assert!(serving.now_or_never().is_none());
        let started = started.into_inner();
        assert_eq!(started.len(), MAX_CONCURRENT_LOOKUPS + 1);
        assert!(started.iter().any(|it| it == "manager.test"));
    }
}
