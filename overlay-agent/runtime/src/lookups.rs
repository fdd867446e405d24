//! Looks up the DNS names of other nodes with the host's resolver.

use std::{
    collections::BTreeSet,
    net::{IpAddr, ToSocketAddrs as _},
    sync::Arc,
    thread,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::sync::oneshot;

use super::{action_queues::ActionQueues, machine::SharedMachine};

const MAX_CONCURRENT_LOOKUPS: usize = 8;

/// Looks up each queued name, and passes its addresses to the state machine.
pub(super) async fn run(machine: Arc<SharedMachine>, queues: Arc<ActionQueues>) {
    let (mut running, mut names) = (FuturesUnordered::new(), BTreeSet::new());
    loop {
        while running.len() < MAX_CONCURRENT_LOOKUPS {
            let Some(name) = queues.pending().lookups.pop_front() else {
                break;
            };
            if names.insert(name.clone()) {
                running.push(resolve(name));
            }
        }
        tokio::select! {
            () = queues.lookups_queued.notified() => {}
            Some((name, found)) = running.next() => {
                names.remove(&name);
                machine.update(|it, now, rng| it.handle_lookup(&name, &found, now, rng));
            }
        }
    }
}

/// Uses its own thread, because an unreachable DNS server blocks a lookup for many seconds, and the
/// agent's exit would wait for Tokio's blocking pool.
async fn resolve(name: String) -> (String, Vec<IpAddr>) {
    let (sender, receiver) = oneshot::channel();
    let query = (name.clone(), 0);
    let _reported_below = thread::Builder::new()
        .name("lookup".into())
        .spawn(move || drop(sender.send(query.to_socket_addrs())));
    let error = match receiver.await {
        Ok(Ok(found)) => return (name, found.map(|it| it.ip().to_canonical()).collect()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "cannot start a thread".to_owned(),
    };
    tracing::debug!(%name, %error, "failed to look up the name of a node; retrying");
    (name, Vec::new())
}
