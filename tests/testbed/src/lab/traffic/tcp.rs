//! TCP traffic for tests: transfers whose content is verified, and many simultaneous connections.

use std::{
    io::{Read, Write as _},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};

use super::POLL_INTERVAL;
use crate::lab::{Netns, poll::wait_readable};

/// Time limit for one read or write. Only a broken path reaches it.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The rate of each flow in [`transfers_while`]. It is low enough that any machine carries it
/// without loss and a capture keeps up.
const PACED_BYTES_PER_SECOND: f64 = 1e5;

/// Size of each write of a rate-limited flow, in bytes.
const PACED_WRITE_SIZE: usize = 8 << 10;

/// Sends `length` bytes of the repeated `pattern` from one namespace to another, and verifies every
/// received byte. Returns the duration of the transfer.
pub fn transfer(
    from: &Netns,
    to: &Netns,
    ip: IpAddr,
    length: usize,
    pattern: &[u8],
) -> Result<Duration> {
    transfer_at_rate(None, (from, to, ip), length, pattern)
}

/// Like [`transfer`], but with an optional rate limit in bytes per second.
fn transfer_at_rate(
    rate: Option<f64>,
    (from, to, ip): (&Netns, &Netns, IpAddr),
    length: usize,
    pattern: &[u8],
) -> Result<Duration> {
    let (listener, address) = listen(to, ip)?;
    let expected = pattern.to_vec();
    let receiver = to.spawn(move || receive(&listener, length, &expected))?;
    let started = Instant::now();
    let sent = from.enter(|| send(address, length, pattern, rate))?;
    // Report the sender's error first, because it is usually the cause. The receiver thread exits
    // on its own.
    sent.with_context(|| format!("send from {} to {address}", from.name()))?;
    receiver
        .join()
        .map_err(|_| anyhow!("the receiver panicked"))??
        .with_context(|| format!("receive in {}", to.name()))?;
    Ok(started.elapsed())
}

/// Runs `action` while `flows` threads repeat rate-limited transfers like [`transfer`]. Returns the
/// result of `action` and the total number of bytes transferred.
pub fn transfers_while<T>(
    (from, to, ip): (&Netns, &Netns, IpAddr),
    length: usize,
    pattern: &[u8],
    flows: usize,
    action: impl FnOnce() -> Result<T>,
) -> Result<(T, u64)> {
    let done = AtomicBool::new(false);
    let flow = || -> Result<u64> {
        let mut bytes = 0;
        while !done.load(Ordering::Relaxed) {
            transfer_at_rate(
                Some(PACED_BYTES_PER_SECOND),
                (from, to, ip),
                length,
                pattern,
            )?;
            bytes += length as u64;
        }
        Ok(bytes)
    };
    thread::scope(|scope| {
        let flows: Vec<_> = (0..flows).map(|_| scope.spawn(flow)).collect();
        let result = action();
        done.store(true, Ordering::Relaxed);
        let mut bytes = 0;
        for flow in flows {
            bytes += flow.join().map_err(|_| anyhow!("a transfer panicked"))??;
        }
        Ok((result?, bytes))
    })
}

fn send(address: SocketAddr, length: usize, pattern: &[u8], rate: Option<f64>) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, STALL_TIMEOUT).context("connect")?;
    stream.set_write_timeout(Some(STALL_TIMEOUT))?;
    stream.set_read_timeout(Some(STALL_TIMEOUT))?;
    // The chunk is rounded up to whole patterns, so that each write starts at the beginning of the
    // pattern.
    let write_size = if rate.is_some() {
        PACED_WRITE_SIZE
    } else {
        65536
    };
    let chunk: Vec<u8> = pattern.repeat(write_size.div_ceil(pattern.len()));
    let (started, mut left) = (Instant::now(), length);
    while left > 0 {
        let size = left.min(chunk.len());
        stream.write_all(&chunk[..size]).context("write")?;
        left -= size;
        if let Some(rate) = rate {
            let due = Duration::from_secs_f64((length - left) as f64 / rate);
            thread::sleep(due.saturating_sub(started.elapsed()));
        }
    }
    stream.shutdown(std::net::Shutdown::Write)?;
    // The receiver closes the connection after it has received all data.
    ensure!(
        stream.read(&mut [0]).context("wait for the end")? == 0,
        "the receiver sent data"
    );
    Ok(())
}

fn receive(listener: &TcpListener, length: usize, pattern: &[u8]) -> Result<()> {
    let received = receive_all(accept(listener, STALL_TIMEOUT)?, pattern)?;
    ensure!(received == length, "{received} of {length} bytes arrived");
    Ok(())
}

/// Reads until the sender closes the connection, verifying every byte against `pattern`. Returns
/// the number of bytes.
fn receive_all(mut stream: TcpStream, pattern: &[u8]) -> Result<usize> {
    stream.set_read_timeout(Some(STALL_TIMEOUT))?;
    let chunk: Vec<u8> = pattern.repeat(131_072_usize.div_ceil(pattern.len()) + 1);
    let (mut received, mut buffer) = (0, vec![0; 65536]);
    loop {
        let size = stream.read(&mut buffer).context("read")?;
        if size == 0 {
            break;
        }
        let at = received % pattern.len();
        ensure!(
            buffer[..size] == chunk[at..at + size],
            "bytes {received} to {} are not what was sent",
            received + size
        );
        received += size;
    }
    Ok(received)
}

/// A TCP connection that carries a repeated pattern at a steady rate until it is stopped. Every
/// received byte is verified.
#[derive(Debug)]
pub struct Trickle {
    stop: Arc<AtomicBool>,
    sender: JoinHandle<Result<usize>>,
    receiver: JoinHandle<Result<usize>>,
}

impl Trickle {
    /// Connects, and then sends `size` bytes after every `pause`. The size is rounded up to whole
    /// patterns.
    pub fn start(
        (from, to, ip): (&Netns, &Netns, IpAddr),
        size: usize,
        pause: Duration,
        pattern: &[u8],
    ) -> Result<Self> {
        let (listener, address) = listen(to, ip)?;
        let stream = from
            .enter(|| TcpStream::connect_timeout(&address, STALL_TIMEOUT))?
            .with_context(|| format!("connect from {} to {address}", from.name()))?;
        stream.set_write_timeout(Some(STALL_TIMEOUT))?;
        let expected = pattern.to_vec();
        let receiver =
            thread::spawn(move || receive_all(accept(&listener, STALL_TIMEOUT)?, &expected));
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let chunk = pattern.repeat(size.div_ceil(pattern.len()));
        let sender = thread::spawn(move || {
            let (mut stream, mut sent) = (stream, 0);
            while !stopped.load(Ordering::Relaxed) {
                stream.write_all(&chunk).context("write")?;
                sent += chunk.len();
                thread::sleep(pause);
            }
            Ok(sent)
        });
        Ok(Self {
            stop,
            sender,
            receiver,
        })
    }

    /// Lets the sender finish, without waiting for it.
    pub fn stop_sending(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Stops the connection and returns the number of bytes sent. Fails unless all of them arrived
    /// intact.
    pub fn stop(self) -> Result<usize> {
        self.stop_sending();
        // The sender closes the connection when it exits, which makes the receiver finish.
        let sent = self
            .sender
            .join()
            .map_err(|_| anyhow!("the sender panicked"))?;
        let received = self
            .receiver
            .join()
            .map_err(|_| anyhow!("the receiver panicked"))?;
        let (sent, received) = (sent?, received?);
        ensure!(received == sent, "{received} of {sent} bytes arrived");
        Ok(sent)
    }
}

/// Listens on an ephemeral port of `ip` in `netns`.
fn listen(netns: &Netns, ip: IpAddr) -> Result<(TcpListener, SocketAddr)> {
    let listener = netns
        .enter(|| TcpListener::bind((ip, 0)))?
        .with_context(|| format!("listen on {ip} in {}", netns.name()))?;
    let address = listener.local_addr()?;
    Ok((listener, address))
}

fn accept(listener: &TcpListener, timeout: Duration) -> Result<TcpStream> {
    listener.set_nonblocking(true)?;
    let deadline = Instant::now() + timeout;
    loop {
        match listener.accept() {
            Ok((stream, _)) => {
                stream.set_nonblocking(false)?;
                return Ok(stream);
            }
            Err(error) if error.kind() != std::io::ErrorKind::WouldBlock => {
                return Err(error).context("accept");
            }
            Err(_) if Instant::now() > deadline => {
                return Err(anyhow!("no connection within {} s", timeout.as_secs()));
            }
            Err(_) => {
                wait_readable(listener, deadline.saturating_duration_since(Instant::now()))?;
            }
        }
    }
}

/// A TCP echo server for any number of connections. It stops when dropped.
#[derive(Debug)]
pub struct TcpEcho {
    stop: Arc<AtomicBool>,
    pub address: SocketAddr,
}

impl TcpEcho {
    /// Starts the server on an ephemeral port of `ip` in `netns`.
    pub fn start(netns: &Netns, ip: IpAddr) -> Result<Self> {
        let (listener, address) = listen(netns, ip)?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                if let Ok(stream) = accept(&listener, POLL_INTERVAL) {
                    thread::spawn(move || echo(&stream));
                }
            }
        });
        Ok(Self { stop, address })
    }

    /// Opens `count` simultaneous connections, sends a distinct line on each, and checks the
    /// echoes.
    pub fn check_connections(&self, from: &Netns, count: usize) -> Result<()> {
        let address = self.address;
        from.enter(|| {
            let mut streams = Vec::new();
            for number in 0..count {
                let stream = TcpStream::connect_timeout(&address, STALL_TIMEOUT)
                    .with_context(|| format!("open connection {number} to {address}"))?;
                stream.set_read_timeout(Some(STALL_TIMEOUT))?;
                stream.set_write_timeout(Some(STALL_TIMEOUT))?;
                streams.push(stream);
            }
            for (number, stream) in streams.iter_mut().enumerate() {
                stream.write_all(&flow_message(number))?;
            }
            for (number, stream) in streams.iter_mut().enumerate() {
                let mut response = vec![0; flow_message(number).len()];
                stream
                    .read_exact(&mut response)
                    .with_context(|| format!("read the echo on connection {number}"))?;
                ensure!(
                    response == flow_message(number),
                    "connection {number} got the wrong echo"
                );
            }
            Ok(())
        })?
    }
}

fn flow_message(number: usize) -> Vec<u8> {
    format!("flow {number:06}\n").into_bytes()
}

fn echo(mut stream: &TcpStream) {
    let mut buffer = vec![0; 16384];
    // Use a long timeout, because the client may open all its connections before it uses the first.
    if stream.set_read_timeout(Some(8 * STALL_TIMEOUT)).is_err() {
        return;
    }
    while let Ok(size) = stream.read(&mut buffer) {
        if size == 0 || stream.write_all(&buffer[..size]).is_err() {
            return;
        }
    }
}

impl Drop for TcpEcho {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
