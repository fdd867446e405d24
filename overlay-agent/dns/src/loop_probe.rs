//! Finds out whether a DNS server on this host forwards its queries back to the agent.
//!
//! dnsmasq and systemd-resolved read `resolv.conf`, so they may use the agent's resolver. A query that
//! comes back looks like another client's query for the same name. A query for a random name can have
//! no other client.

use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use hickory_proto::{
    op::{Message, MessageType, OpCode, Query as Question},
    rr::{Name, RecordType},
};
use tokio::{
    net::UdpSocket,
    sync::{Mutex, watch},
    time::{Instant, timeout},
};

/// How long a local server may take to send the probe back.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long the result for a name is reused. A server can switch to another upstream server at any time.
const RESULT_LIFETIME: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct LoopProbe {
    servers: Vec<SocketAddr>,
    /// The name in the current probe. It is `None` once the probe has come back.
    pending: watch::Sender<Option<Name>>,
    /// The recent results, by name. A server can route each domain to another upstream server.
    results: parking_lot::Mutex<HashMap<Name, (bool, Instant)>>,
    /// Held during a probe.
    turn: Mutex<()>,
}

impl LoopProbe {
    /// Returns `None` if none of the `servers` runs on this host.
    pub(super) fn new(servers: &[SocketAddr]) -> Option<Self> {
        let mut servers = servers.to_vec();
        servers.retain(|it| is_own_address(it.ip()));
        (!servers.is_empty()).then(|| Self {
            servers,
            pending: watch::Sender::new(None),
            results: parking_lot::Mutex::default(),
            turn: Mutex::default(),
        })
    }

    /// Returns whether a received query is the current probe.
    pub(super) fn intercepts(&self, name: &Name) -> bool {
        (self.pending).send_if_modified(|pending| pending.take_if(|it| it == name).is_some())
    }

    /// Returns whether a local server now sends the queries for `suspect` back.
    pub(super) async fn finds_loop(&self, suspect: &Name) -> bool {
        let probe = async {
            let _turn = self.turn.lock().await;
            if let Some(has_loop) = self.recent_result(suspect) {
                return has_loop;
            }
            let probed = timeout(PROBE_TIMEOUT, self.probe(suspect)).await;
            let has_loop = matches!(probed, Ok(Ok(true)));
            (self.results.lock()).insert(suspect.clone(), (has_loop, Instant::now()));
            has_loop
        };
        match self.recent_result(suspect) {
            Some(has_loop) => has_loop,
            // A loop answers a probe at once, so only a slow server without a loop causes a queue.
            None => timeout(2 * PROBE_TIMEOUT, probe).await.unwrap_or(false),
        }
    }

    fn recent_result(&self, name: &Name) -> Option<bool> {
        let mut results = self.results.lock();
        results.retain(|_, (_, at)| at.elapsed() < RESULT_LIFETIME);
        results.get(name).map(|(has_loop, _)| *has_loop)
    }

    /// Returns `true` when the probe has come back, and `false` when all servers have answered it.
    async fn probe(&self, suspect: &Name) -> io::Result<bool> {
        // A server chooses its upstream server by domain, so a subdomain takes the same route.
        let name = suspect.prepend_label(format!("{:016x}", rand::random::<u64>()));
        let name = name.map_err(io::Error::other)?;
        let mut message = Message::new(rand::random(), MessageType::Query, OpCode::Query);
        message.metadata.recursion_desired = true;
        message.add_query(Question::query(name.clone(), RecordType::TXT));
        let bytes = message.to_vec().map_err(io::Error::other)?;
        self.pending.send_replace(Some(name));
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
        let mut pending = self.pending.subscribe();
        tokio::select! {
            biased;
            returned = pending.wait_for(Option::is_none) => Ok(returned.is_ok()),
            result = answered => result,
        }
    }
}

fn is_own_address(address: IpAddr) -> bool {
    address.to_canonical().is_loopback() || std::net::UdpSocket::bind((address, 0)).is_ok()
}
