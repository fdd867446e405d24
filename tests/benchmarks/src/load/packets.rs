//! Measures how many UDP datagrams of a fixed size arrive per second.
//!
//! With several CPUs, one thread sends continuously and another receives. The result is the rate of
//! the slower side, and the loss is reported with it.
//!
//! With one CPU, two threads would compete and the scheduler would determine the result. A single
//! thread therefore alternates between sending a burst and receiving it. No datagrams are lost, and
//! the rate reflects the cost of the whole path.

use std::{
    io::ErrorKind,
    net::{SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow};

use super::{LOSS_TIMEOUT, LoadPath, Measurement};

/// The largest UDP payload that fits every setup: the smallest MTU (1416 bytes) minus the IPv4 and
/// UDP headers.
pub(super) const LARGE_PAYLOAD: usize = 1388;
/// Number of datagrams per burst. A burst must fit a socket's default receive buffer, in which a
/// decrypted packet of 1,388 bytes takes about 7,000 bytes.
const BURST_SIZE: u32 = 16;

pub(super) fn run(path: &LoadPath<'_>, size: usize, duration: Duration) -> Result<Measurement> {
    let (sender, receiver) = socket_pair(path)?;
    let counts = if thread::available_parallelism().map_or(1, usize::from) > 1 {
        flood(&sender, receiver, size, duration)?
    } else {
        send_bursts(&sender, &receiver, size, duration)?
    };
    let Counts {
        sent,
        received,
        elapsed,
    } = counts;
    let seconds = elapsed.as_secs_f64();
    Ok(Measurement {
        value: f64::from(received) / seconds,
        details: [
            ("sent_per_s", f64::from(sent) / seconds),
            (
                "lost_percent",
                100.0 * (1.0 - f64::from(received) / f64::from(sent.max(1))),
            ),
        ]
        .into(),
    })
}

struct Counts {
    sent: u32,
    received: u32,
    elapsed: Duration,
}

/// Returns a connected client socket and the server socket that it sends to.
pub(super) fn socket_pair(path: &LoadPath<'_>) -> Result<(UdpSocket, UdpSocket)> {
    let receiver = path
        .server
        .enter(|| UdpSocket::bind(path.bind_address()))?
        .context("failed to open the receiving socket")?;
    receiver.set_read_timeout(Some(LOSS_TIMEOUT))?;
    let address: SocketAddr = path.service.unwrap_or(receiver.local_addr()?);
    let sender = path
        .client
        .enter(|| {
            let any = if address.is_ipv4() {
                "0.0.0.0:0"
            } else {
                "[::]:0"
            };
            let socket = UdpSocket::bind(any)?;
            socket.connect(address)?;
            Ok::<_, std::io::Error>(socket)
        })?
        .context("failed to open the sending socket")?;
    sender.set_read_timeout(Some(LOSS_TIMEOUT))?;
    Ok((sender, receiver))
}

fn send_bursts(
    sender: &UdpSocket,
    receiver: &UdpSocket,
    size: usize,
    duration: Duration,
) -> Result<Counts> {
    let datagram = vec![0; size];
    let mut buffer = vec![0; size];
    let (mut sent, mut received) = (0, 0);
    let started = Instant::now();
    while started.elapsed() < duration {
        for _ in 0..BURST_SIZE {
            sender
                .send(&datagram)
                .context("failed to send a datagram")?;
        }
        sent += BURST_SIZE;
        for _ in 0..BURST_SIZE {
            match receiver.recv(&mut buffer) {
                Ok(_) => received += 1,
                // Count the rest of the burst as lost.
                Err(error) if is_timeout(&error) => break,
                Err(error) => return Err(error).context("failed to receive a datagram"),
            }
        }
    }
    Ok(Counts {
        sent,
        received,
        elapsed: started.elapsed(),
    })
}

fn flood(
    sender: &UdpSocket,
    receiver: UdpSocket,
    size: usize,
    duration: Duration,
) -> Result<Counts> {
    let stop = Arc::new(AtomicBool::new(false));
    let counter = thread::spawn({
        let stop = Arc::clone(&stop);
        move || {
            let mut buffer = vec![0; size];
            let mut received = 0;
            while !stop.load(Ordering::Relaxed) {
                match receiver.recv(&mut buffer) {
                    Ok(_) => received += 1,
                    Err(error) if is_timeout(&error) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(received)
        }
    });
    let datagram = vec![0; size];
    let mut sent = 0;
    let started = Instant::now();
    while started.elapsed() < duration {
        // Read the clock only once per burst, because its cost is significant compared with a
        // packet.
        for _ in 0..BURST_SIZE {
            // A send that fails because a queue is full counts as a lost datagram.
            let _full = sender.send(&datagram);
        }
        sent += BURST_SIZE;
    }
    let elapsed = started.elapsed();
    stop.store(true, Ordering::Relaxed);
    let received = counter
        .join()
        .map_err(|_| anyhow!("the receiver panicked"))?
        .context("failed to receive a datagram")?;
    Ok(Counts {
        sent,
        received,
        elapsed,
    })
}

pub(super) fn is_timeout(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}
