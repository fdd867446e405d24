//! Sends and receives the loads of a throughput test.
//!
//! Each socket has a dedicated thread, so a load uses several CPUs and does not delay the agent's
//! tasks. A thread stops when the future that started it is dropped.

use std::{
    io::{self, ErrorKind},
    net::{self, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::try_join_all;
use overlay_api::{
    ApiError, Code,
    route::RouteReason,
    throughput::{ThroughputLoad, ThroughputPath},
};
use overlay_diagnostics::connectivity::load::{
    LoadPlan, LoadPorts, LoadSample, LoadStep, LoadToken, cpu_usage,
};
use overlay_kernel::{counters::cpu_load::idle_times, ethtool, namespaces::netns::Netns};
use overlay_node_runtime::NodeRuntime;
use parking_lot::Mutex;
use serde_json::Value;
use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::{oneshot, watch},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{probes, to_value};
use crate::agent::{cluster::lookup::vni_by_name, status::StatusReporter};

/// How long the sender may take to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the receiver waits for the first traffic.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after which the receiver closes its ports by itself, because the manager has failed.
const RECEIVER_LIFETIME: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const CHUNK_LEN: usize = 128 * 1024;
const SMALL_PACKET_LEN: usize = 64;

/// The loads of one temporary endpoint.
pub struct TestLoads {
    netns: Arc<Netns>,
    /// The first task that ends has the receiver's result. Dropping the set closes the ports.
    receiver: Mutex<JoinSet<io::Result<LoadSample>>>,
    is_stopped: watch::Sender<bool>,
}

impl TestLoads {
    pub fn new(netns: Arc<Netns>) -> Self {
        Self {
            netns,
            receiver: Mutex::new(JoinSet::new()),
            is_stopped: watch::Sender::new(false),
        }
    }

    pub fn stop(&self) {
        self.is_stopped.send_replace(true);
        self.receiver.lock().abort_all();
    }

    pub async fn run(
        &self,
        runtime: &NodeRuntime,
        status: &StatusReporter,
        network: &str,
        step: LoadStep,
    ) -> Result<Value, ApiError> {
        match step {
            LoadStep::Path(peer) => to_value(find_path(status, &peer)?),
            LoadStep::Listen(plan) => to_value(self.until_stopped(self.listen(plan)).await?),
            LoadStep::Send(plan, ports) => {
                // The receiver, which may be a worker, has reported its endpoint's address itself.
                let vni = vni_by_name(runtime, network)?;
                if !plan.is_bare
                    && !runtime.read(|it| {
                        it.lookup()
                            .endpoint_by_address(vni, plan.receiver)
                            .is_some()
                    })
                {
                    let message = format!("{} is not a temporary endpoint", plan.receiver);
                    return Err(ApiError::new(Code::Conflict, message, "repeat the test"));
                }
                to_value(self.until_stopped(self.send(plan, ports)).await?)
            }
            LoadStep::Collect => to_value(self.until_stopped(self.collect()).await?),
        }
    }

    async fn until_stopped<T>(
        &self,
        work: impl Future<Output = io::Result<T>>,
    ) -> Result<T, ApiError> {
        let mut is_stopped = self.is_stopped.subscribe();
        let stopped = async move { is_stopped.wait_for(|it| *it).await.is_ok() };
        let result = tokio::select! {
            biased;
            _ = stopped => Err(io::Error::other("the test has ended")),
            result = work => result,
        };
        result.map_err(|error| {
            let remedy = "run `overlay status` on both nodes";
            ApiError::new(Code::Unavailable, error.to_string(), remedy)
        })
    }

    fn netns(&self, plan: &LoadPlan) -> io::Result<Arc<Netns>> {
        if plan.is_bare {
            Netns::current().map(Arc::new).map_err(io::Error::other)
        } else {
            Ok(self.netns.clone())
        }
    }

    async fn listen(&self, plan: LoadPlan) -> io::Result<LoadPorts> {
        let netns = self.netns(&plan)?;
        let address = SocketAddr::new(plan.receiver, 0);
        let bind = move || async move { probes::bind_servers(address) };
        let (tcp, udp) = on_thread(netns.clone(), bind).await?;
        let ports = LoadPorts {
            tcp: tcp.local_addr()?.port(),
            udp: udp.local_addr()?.port(),
        };
        let (count, mut tasks) = (Arc::new(AtomicU64::new(0)), JoinSet::new());
        for _ in 0..plan.connections() {
            let (tcp, count) = (tcp.try_clone()?, count.clone());
            let receive = move || receive_stream(tcp, plan, count);
            tasks.spawn(serve(on_thread(netns.clone(), receive)));
        }
        if plan.load == ThroughputLoad::SmallPackets {
            let count = count.clone();
            let receive = move || receive_packets(udp, plan, count);
            tasks.spawn(serve(on_thread(netns, receive)));
        }
        tasks.spawn(sample(plan, count, ARRIVAL_TIMEOUT));
        *self.receiver.lock() = tasks;
        Ok(ports)
    }

    async fn collect(&self) -> io::Result<LoadSample> {
        let mut tasks = std::mem::take(&mut *self.receiver.lock());
        let first = tasks.join_next().await;
        first.ok_or_else(|| io::Error::other("no load is running"))??
    }

    async fn send(&self, plan: LoadPlan, ports: LoadPorts) -> io::Result<LoadSample> {
        let (netns, count) = (self.netns(&plan)?, Arc::new(AtomicU64::new(0)));
        let mut senders = Vec::new();
        for _ in 0..plan.connections() {
            let count = count.clone();
            senders.push(on_thread(netns.clone(), move || {
                send_load(plan, ports, count)
            }));
        }
        tokio::select! {
            biased;
            result = sample(plan, count, CONNECT_TIMEOUT) => result,
            Err(error) = try_join_all(senders) => Err(error),
        }
    }
}

fn find_path(status: &StatusReporter, name: &str) -> Result<ThroughputPath, ApiError> {
    let path = status.peer(name)?.and_then(|peer| {
        let route = peer.route?;
        Some(ThroughputPath {
            address: peer.vtep,
            transport: route.transport,
            spreads_lanes: route.spreads_lanes,
            crosses_nat: route.reason == RouteReason::Nat,
            mtu: peer.path_mtu,
            link_megabits_per_second: peer.device.as_deref().and_then(ethtool::speed),
        })
    });
    path.ok_or_else(|| {
        let message = format!("the sender has no route to {name}");
        ApiError::new(
            Code::Unavailable,
            message,
            "run `overlay peers` on the sender",
        )
    })
}

/// Runs `work` on a new thread in `netns`, until it ends or the returned future is dropped.
async fn on_thread<T, W, F>(netns: Arc<Netns>, work: W) -> io::Result<T>
where
    T: Send + 'static,
    W: FnOnce() -> F + Send + 'static,
    F: Future<Output = io::Result<T>>,
{
    let (_running, dropped) = oneshot::channel::<()>();
    let run = move || async move {
        tokio::select! {
            result = work() => result,
            _ = dropped => Err(io::Error::from(ErrorKind::Interrupted)),
        }
    };
    netns.run(run).await.map_err(io::Error::other)?
}

/// Waits for the first traffic, and then samples `count` and the CPUs for the load's duration.
async fn sample(plan: LoadPlan, count: Arc<AtomicU64>, limit: Duration) -> io::Result<LoadSample> {
    let deadline = Instant::now() + limit;
    while count.load(Ordering::Relaxed) == 0 {
        if Instant::now() >= deadline {
            let message = format!("no traffic has passed within {} seconds", limit.as_secs());
            return Err(io::Error::new(ErrorKind::TimedOut, message));
        }
        sleep(POLL_INTERVAL).await;
    }
    let (started, before) = (Instant::now(), idle_times().map_err(io::Error::other)?);
    sleep(plan.duration()).await;
    let (count, elapsed) = (count.load(Ordering::Relaxed), started.elapsed());
    let cpus = cpu_usage(&before, &idle_times().map_err(io::Error::other)?, elapsed);
    Ok(LoadSample {
        count,
        elapsed,
        cpus,
    })
}

/// Runs one socket of the receiver. It returns only an error, so that [`sample`] normally ends first.
async fn serve(socket: impl Future<Output = io::Result<()>>) -> io::Result<LoadSample> {
    let run = async {
        socket.await?;
        std::future::pending::<io::Result<LoadSample>>().await
    };
    timeout(RECEIVER_LIFETIME, run).await?
}

async fn expect_token(stream: &mut TcpStream, expected: LoadToken) -> io::Result<()> {
    let mut token = LoadToken::default();
    timeout(CONNECT_TIMEOUT, stream.read_exact(&mut token)).await??;
    (token == expected)
        .then_some(())
        .ok_or_else(|| io::Error::other("another program has responded"))
}

/// Accepts one connection from the sender, and counts its bytes.
async fn receive_stream(
    listener: net::TcpListener,
    plan: LoadPlan,
    count: Arc<AtomicU64>,
) -> io::Result<()> {
    let listener = TcpListener::from_std(listener)?;
    let mut stream = loop {
        let (mut stream, _) = listener.accept().await?;
        if expect_token(&mut stream, plan.sender_token).await.is_ok() {
            break stream;
        }
    };
    stream.set_nodelay(true)?;
    // The sender ends the load with a reset, so an error is the normal end. A short load can end
    // before all of its connections have their tokens.
    if stream.write_all(&plan.receiver_token).await.is_err() {
        return Ok(());
    }
    let mut buffer = vec![0; CHUNK_LEN];
    while let Ok(len @ 1..) = stream.read(&mut buffer).await {
        count.fetch_add(len as u64, Ordering::Relaxed);
        if plan.load == ThroughputLoad::Latency && stream.write_all(&[0]).await.is_err() {
            break;
        }
    }
    Ok(())
}

async fn receive_packets(
    socket: net::UdpSocket,
    plan: LoadPlan,
    count: Arc<AtomicU64>,
) -> io::Result<()> {
    let (socket, mut packet) = (UdpSocket::from_std(socket)?, [0; SMALL_PACKET_LEN]);
    loop {
        let (len, _) = socket.recv_from(&mut packet).await?;
        if packet[..len].starts_with(&plan.sender_token) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Sends one flow until it fails. Small packets also start with the tokens on a TCP connection.
async fn send_load(plan: LoadPlan, ports: LoadPorts, count: Arc<AtomicU64>) -> io::Result<()> {
    let mut stream = TcpStream::connect(SocketAddr::new(plan.receiver, ports.tcp)).await?;
    // Closing the socket must discard the unsent data, which would compete with the next load.
    SockRef::from(&stream).set_linger(Some(Duration::ZERO))?;
    stream.set_nodelay(plan.load == ThroughputLoad::Latency)?;
    stream.write_all(&plan.sender_token).await?;
    expect_token(&mut stream, plan.receiver_token).await?;
    let chunk = plan.sender_token.repeat(CHUNK_LEN / size_of::<LoadToken>());
    match plan.load {
        ThroughputLoad::Latency => loop {
            stream.write_u8(0).await?;
            count.fetch_add(1, Ordering::Relaxed);
            stream.read_u8().await?;
        },
        ThroughputLoad::OneStream | ThroughputLoad::ManyStreams => loop {
            let len = stream.write(&chunk).await?;
            count.fetch_add(len as u64, Ordering::Relaxed);
        },
        ThroughputLoad::SmallPackets => {
            let socket = probes::connect_udp(SocketAddr::new(plan.receiver, ports.udp)).await?;
            loop {
                socket.send(&chunk[..SMALL_PACKET_LEN]).await?;
                count.fetch_add(1, Ordering::Relaxed);
            }
        }
        ThroughputLoad::Unknown => Err(ErrorKind::Unsupported.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[tokio::test]
    async fn load_flows_only_if_both_tokens_match() {
        let plan = LoadPlan {
            load: ThroughputLoad::OneStream,
            is_bare: true,
            receiver: Ipv4Addr::LOCALHOST.into(),
            milliseconds: 1,
            sender_token: [1; 16],
            receiver_token: [2; 16],
        };
        for (sender_token, receiver_token, flows) in [(1, 2, true), (3, 2, false), (1, 3, false)] {
            let listener = net::TcpListener::bind((plan.receiver, 0)).unwrap();
            listener.set_nonblocking(true).unwrap();
            let ports = LoadPorts {
                tcp: listener.local_addr().unwrap().port(),
                udp: 0,
            };
            let count = Arc::new(AtomicU64::new(0));
            tokio::spawn(receive_stream(listener, plan, count.clone()));
            let sender = LoadPlan {
                sender_token: [sender_token; 16],
                receiver_token: [receiver_token; 16],
                ..plan
            };
            let has_flowed = tokio::select! {
                result = sample(plan, count.clone(), ARRIVAL_TIMEOUT) => result.is_ok(),
                _ = send_load(sender, ports, Arc::default()) => count.load(Ordering::Relaxed) > 0,
            };
            assert_eq!(has_flowed, flows);
        }
    }
}
