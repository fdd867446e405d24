//! Measures the delay of light flows while heavy flows fill the link.

use std::{
    io::{Read as _, Write as _},
    net::{Shutdown, TcpListener, TcpStream, UdpSocket},
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread::{self, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use overlay_tests::lab::{Counters, set_option};
use rustix::net::{RecvFlags, recv, sockopt};

use super::{
    LoadPath, STALL_TIMEOUT, batched_udp::Messages, latency::Latencies, packets::socket_pair,
};

const WARM_UP: Duration = Duration::from_secs(3);
/// Each of these connections sends ten requests per second on average.
const CONNECTIONS: usize = 40;
const MAX_REQUEST_PAUSE: Duration = Duration::from_millis(200);
/// Each of these flows sends 50 datagrams per second on average.
const LIGHT_FLOWS: usize = 16;
const MAX_DATAGRAM_PAUSE: Duration = Duration::from_millis(40);
/// One thread reads all streams at this interval. A thread for each stream would wake up for nearly every
/// packet, and those system calls would saturate a guest's only CPU.
const DRAIN_PAUSE: Duration = Duration::from_millis(20);
const MESSAGE_LEN: usize = 64;
const FLOOD_LEN: usize = 1200;
const FLOOD_BATCH: usize = 16;

/// The traffic that fills the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum HeavyLoad {
    /// Eight TCP streams, beside which small requests measure round trips.
    #[value(name = "tcp-8")]
    Tcp8,
    /// Like `tcp-8`, with 64 streams.
    #[value(name = "tcp-64")]
    Tcp64,
    /// Datagrams at twice the link's rate, beside which light UDP flows measure the one-way delay.
    Flood,
}

/// The result of [`HeavyLoad::run`].
#[derive(Debug, serde::Serialize)]
pub struct Contention {
    pub p50_us: f64,
    pub p99_us: f64,
    pub samples: usize,
    /// The lost datagrams of the light flows.
    pub lost: u64,
    /// The payload that the heavy flows have delivered.
    pub heavy_kbit: f64,
}

/// The state that the threads of one run share.
struct Run {
    start: Instant,
    end: Instant,
    is_over: AtomicBool,
    heavy_bytes: AtomicU64,
    /// The kernel writes nothing into this buffer, but its length limits each read.
    discarded: Mutex<Vec<u8>>,
}

impl HeavyLoad {
    pub const ALL: [Self; 3] = [Self::Tcp8, Self::Tcp64, Self::Flood];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp8 => "tcp-8",
            Self::Tcp64 => "tcp-64",
            Self::Flood => "flood",
        }
    }

    /// Measures for `duration` on a path whose link carries `mbit` Mbit/s.
    pub fn run(self, path: &LoadPath<'_>, mbit: u32, duration: Duration) -> Result<Contention> {
        match self {
            Self::Tcp8 => beside_streams(path, 8, duration),
            Self::Tcp64 => beside_streams(path, 64, duration),
            Self::Flood => beside_flood(path, mbit, duration),
        }
    }
}

impl Run {
    fn new(duration: Duration) -> Self {
        let start = Instant::now() + WARM_UP;
        Self {
            start,
            end: start + duration,
            is_over: AtomicBool::new(false),
            heavy_bytes: AtomicU64::new(0),
            discarded: Mutex::new(vec![0; 16 << 20]),
        }
    }

    /// Waits for a random time. Returns the time after it, or `None` when the measurement has ended.
    fn pause(&self, limit: Duration) -> Option<Instant> {
        sleep(limit.mul_f64(rand::random()));
        Some(Instant::now()).filter(|now| *now < self.end)
    }

    /// Discards the data that the servers of `streams` have received. Returns the run's total.
    fn drain(&self, streams: &[(TcpStream, TcpStream)]) -> u64 {
        let (mut buffer, flags) = (
            self.discarded.lock().expect("no panic"),
            RecvFlags::TRUNC | RecvFlags::DONTWAIT,
        );
        for (_, server) in streams {
            let len = recv(server, &mut buffer[..], flags).map_or(0, |it| it.1);
            self.heavy_bytes.fetch_add(len as u64, Relaxed);
        }
        self.heavy_bytes.load(Relaxed)
    }

    /// Returns the growth of `bytes` during the measurement, in kbit/s.
    fn kbit(&self, bytes: impl Fn() -> Result<u64>) -> Result<f64> {
        let [before, after] = [self.start, self.end].map(|time| {
            sleep(time.saturating_duration_since(Instant::now()));
            bytes().map(|bytes| (bytes, Instant::now()))
        });
        let (before, after) = (before?, after?);
        Ok((after.0 - before.0) as f64 * 8e-3 / (after.1 - before.1).as_secs_f64())
    }
}

fn summarize(times: Vec<Duration>, lost: u64, heavy_kbit: f64) -> Result<Contention> {
    let (samples, mut latencies) = (times.len(), Latencies::default());
    times.into_iter().for_each(|time| latencies.push(time));
    let details = latencies.into_measurement(WARM_UP).details;
    let percentile = |name| {
        details
            .get(name)
            .copied()
            .context("no light packet arrived")
    };
    Ok(Contention {
        p50_us: percentile("p50_us")?,
        p99_us: percentile("p99_us")?,
        samples,
        lost,
        heavy_kbit,
    })
}

/// The guests have one CPU. The threads of heavy flows must not delay those of light flows there.
fn lower_priority() {
    // A failure only makes the measurement pessimistic.
    let _ = rustix::process::setpriority_process(None, 19);
}

fn connect(path: &LoadPath<'_>, count: usize) -> Result<Vec<(TcpStream, TcpStream)>> {
    let listener = path
        .server
        .enter(|| TcpListener::bind((path.address, 0)))??;
    let pair = |_| {
        let ends = [
            TcpStream::connect(listener.local_addr()?)?,
            listener.accept()?.0,
        ];
        for end in &ends {
            end.set_nodelay(true)?;
            end.set_read_timeout(Some(STALL_TIMEOUT))?;
            // Unsent data must not outlive the run.
            sockopt::set_socket_linger(end, Some(Duration::ZERO))?;
        }
        Ok(ends.into())
    };
    path.client.enter(|| (0..count).map(pair).collect())?
}

fn beside_streams(path: &LoadPath<'_>, streams: usize, duration: Duration) -> Result<Contention> {
    let (light, heavy) = (connect(path, CONNECTIONS)?, connect(path, streams)?);
    for (_, server) in &heavy {
        // TCP would otherwise delay its ACKs until the next read, and the streams would send bursts.
        set_option(server, libc::SOL_SOCKET, libc::SO_RCVLOWAT, 1 << 20)?;
    }
    let run = &Run::new(duration);
    thread::scope(|scope| {
        for (client, _) in &heavy {
            scope.spawn(move || {
                lower_priority();
                let (mut client, data) = (client, vec![0; 1 << 16]);
                while client.write_all(&data).is_ok() {}
            });
        }
        scope.spawn(|| {
            lower_priority();
            while !run.is_over.load(Relaxed) {
                run.drain(&heavy);
                sleep(DRAIN_PAUSE);
            }
        });
        let mut clients = Vec::new();
        for (client, server) in &light {
            scope.spawn(move || {
                let (mut server, mut message) = (server, [0; MESSAGE_LEN]);
                while server.read_exact(&mut message).is_ok() && server.write_all(&message).is_ok()
                {
                }
            });
            clients.push(scope.spawn(move || send_requests(client, run)));
        }
        let kbit = run.kbit(|| Ok(run.drain(&heavy)));
        let times = clients.into_iter().map(|it| it.join().expect("no panic"));
        let times = Vec::from_iter(times);
        run.is_over.store(true, Relaxed);
        for end in heavy.iter().chain(&light).flat_map(|it| [&it.0, &it.1]) {
            // This ends the threads. A connection that has failed needs no shutdown.
            let _ = end.shutdown(Shutdown::Both);
        }
        summarize(
            times.into_iter().collect::<Result<Vec<_>>>()?.concat(),
            0,
            kbit?,
        )
    })
}

fn send_requests(mut client: &TcpStream, run: &Run) -> Result<Vec<Duration>> {
    let (mut times, mut message) = (Vec::new(), [0; MESSAGE_LEN]);
    while let Some(sent) = run.pause(MAX_REQUEST_PAUSE) {
        client.write_all(&message)?;
        (client.read_exact(&mut message)).context("a request got no response")?;
        times.extend((sent >= run.start).then(|| sent.elapsed()));
    }
    Ok(times)
}

fn beside_flood(path: &LoadPath<'_>, mbit: u32, duration: Duration) -> Result<Contention> {
    let light = (0..LIGHT_FLOWS).map(|_| socket_pair(path));
    let light = light.collect::<Result<Vec<_>>>()?;
    // Nothing reads the flood, which saves CPU time. The kernel counts the datagrams that do not fit.
    let (flood, _sink) = socket_pair(path)?;
    let delivered = || Ok(Counters::read(path.server)?.get("Udp RcvbufErrors")? * FLOOD_LEN as u64);
    let run = &Run::new(duration);
    thread::scope(|scope| {
        let flood = scope.spawn(|| send_flood(&flood, 2 * mbit, run));
        let senders = light
            .iter()
            .map(|it| scope.spawn(|| send_datagrams(&it.0, run)));
        let senders = Vec::from_iter(senders);
        let receivers = light
            .iter()
            .map(|it| scope.spawn(|| receive_datagrams(&it.1, run)));
        let receivers = Vec::from_iter(receivers);
        let kbit = run.kbit(delivered);
        sleep(Duration::from_secs(1));
        run.is_over.store(true, Relaxed);
        flood.join().expect("no panic")?;
        let sent = senders.into_iter().map(|it| it.join().expect("no panic"));
        let sent: u64 = sent.sum::<Result<_>>()?;
        let times = receivers
            .into_iter()
            .flat_map(|it| it.join().expect("no panic"));
        let times = Vec::from_iter(times);
        let lost = sent - times.len() as u64;
        summarize(times, lost, kbit?)
    })
}

/// The socket blocks, so the flood slows down if the path pushes back.
fn send_flood(socket: &UdpSocket, mbit: u32, run: &Run) -> Result<()> {
    lower_priority();
    let mut batch = Messages::new(FLOOD_BATCH, FLOOD_LEN);
    let interval = Duration::from_micros((8 * FLOOD_BATCH * FLOOD_LEN) as u64) / mbit;
    let mut due = Instant::now();
    while !run.is_over.load(Relaxed) {
        batch.send(socket).context("failed to send the flood")?;
        due += interval;
        sleep(due.saturating_duration_since(Instant::now()));
    }
    Ok(())
}

/// Each datagram has the nanoseconds since the start of the measurement, or 0 before it. Returns the
/// number of measured datagrams.
fn send_datagrams(socket: &UdpSocket, run: &Run) -> Result<u64> {
    let (mut count, mut message) = (0, [0; MESSAGE_LEN]);
    while let Some(now) = run.pause(MAX_DATAGRAM_PAUSE) {
        let sent = now.saturating_duration_since(run.start).as_nanos() as u64;
        message[..8].copy_from_slice(&sent.to_ne_bytes());
        socket.send(&message)?;
        count += u64::from(sent > 0);
    }
    Ok(count)
}

fn receive_datagrams(socket: &UdpSocket, run: &Run) -> Vec<Duration> {
    let (mut times, mut sent) = (Vec::new(), [0; 8]);
    while !run.is_over.load(Relaxed) {
        if socket.recv(&mut sent).is_ok() && sent != [0; 8] {
            times.push((run.start + Duration::from_nanos(u64::from_ne_bytes(sent))).elapsed());
        }
    }
    times
}
