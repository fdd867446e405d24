//! Finds out whether a DNS server on this host forwards its queries back to the agent.
//!
//! dnsmasq and systemd-resolved read `resolv.conf`, so they may use the agent's resolver. A query that
//! comes back looks like another client's query for the same name. A query for a random name can have
//! no other client.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use hickory_proto::{
    op::{Message, MessageType, OpCode, Query as Question},
    rr::{Name, RecordType},
};
use parking_lot::Mutex;
use tokio::{
    net::UdpSocket,
    sync::{Notify, OnceCell},
    time::{Instant, timeout},
};

/// How long a local server may take to send the probe back.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long the result for a name is reused. A server can switch to another upstream server at any time.
const RESULT_LIFETIME: Duration = Duration::from_secs(2);
/// The maximum number of names that are probed within [`RESULT_LIFETIME`].
const MAX_PROBES: usize = 256;

#[derive(Debug)]
pub(super) struct LoopProbe {
    servers: Vec<SocketAddr>,
    /// The recent probes, by suspected name. A server can route each domain to another upstream server.
    probes: Mutex<HashMap<Name, Arc<Probe>>>,
}

#[derive(Debug)]
struct Probe {
    /// A random subdomain of the suspected name, which takes the same route.
    name: Name,
    started: Instant,
    returned: Notify,
    has_loop: OnceCell<bool>,
}

impl LoopProbe {
    /// Returns `None` if none of the `servers` runs on this host.
    pub(super) fn new(servers: &[SocketAddr]) -> Option<Self> {
        let mut servers = servers.to_vec();
        servers.retain(|it| is_own_address(it.ip()));
        (!servers.is_empty()).then(|| Self {
            servers,
            probes: Mutex::default(),
        })
    }

    /// Returns whether a received query is a recent probe.
    pub(super) fn intercepts(&self, name: &Name) -> bool {
        let probes = self.probes.lock();
        let probe = probes.get(&name.base_name()).filter(|it| it.name == *name);
        probe.inspect(|it| it.returned.notify_one()).is_some()
    }

    /// Returns whether a local server now sends the queries for `suspect` back.
    pub(super) async fn finds_loop(&self, suspect: &Name) -> bool {
        let Some(probe) = self.probe_for(suspect) else {
            return false;
        };
        let run = async || matches!(timeout(PROBE_TIMEOUT, self.run(&probe)).await, Ok(Ok(true)));
        *probe.has_loop.get_or_init(run).await
    }

    /// Returns `None` if there are too many probes, or if `suspect` is too long for a subdomain.
    fn probe_for(&self, suspect: &Name) -> Option<Arc<Probe>> {
        let mut probes = self.probes.lock();
        probes.retain(|_, it| it.started.elapsed() < RESULT_LIFETIME);
        if probes.len() < MAX_PROBES && !probes.contains_key(suspect) {
            let probe = Probe {
                name: suspect
                    .prepend_label(format!("{:016x}", rand::random::<u64>()))
                    .ok()?,
                started: Instant::now(),
                returned: Notify::new(),
                has_loop: OnceCell::new(),
            };
            probes.insert(suspect.clone(), Arc::new(probe));
        }
        probes.get(suspect).cloned()
    }

    /// Returns `true` when the probe has come back, and `false` when all servers have answered it.
    async fn run(&self, probe: &Probe) -> io::Result<bool> {
        let mut message = Message::new(rand::random(), MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.add_query(Question::query(probe.name.clone(), RecordType::TXT));
        let bytes = message.to_vec().map_err(io::Error::other)?;
        let mut sockets = Vec::new();
        for server in &self.servers {
            let socket = UdpSocket::bind((server.ip(), 0)).await?;
            socket.send_to(&bytes, server).await?;
            sockets.push(socket);
        }
        let answered = async {
            for socket in &sockets {
                socket.recv(&mut [0; 12]).await?;
            }
            Ok(false)
        };
        tokio::select! {
            biased;
            () = probe.returned.notified() => Ok(true),
            result = answered => result,
        }
    }
}

fn is_own_address(address: IpAddr) -> bool {
    address.to_canonical().is_loopback() || std::net::UdpSocket::bind((address, 0)).is_ok()
}
