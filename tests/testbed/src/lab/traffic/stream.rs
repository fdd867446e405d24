//! Sends numbered datagrams at a steady rate to an echo server, to measure packet loss and the
//! length of outages.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, Result, anyhow};

use super::{POLL_INTERVAL, udp::enlarge_receive_buffer};
use crate::{
    ensure_invariant,
    lab::{Family, Netns},
};

/// How long to wait for outstanding echoes after the last datagram or echo. It is long because the
/// machine may stall.
const LATE_ECHO_TIMEOUT: Duration = Duration::from_secs(10);

/// A running stream of numbered datagrams to a [`super::UdpEcho`] server.
#[derive(Debug)]
pub struct Stream {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<Result<StreamResult>>>>,
}

/// The statistics of a finished [`Stream`].
#[derive(Debug, Clone, Default)]
pub struct StreamResult {
    pub sent: u32,
    /// Number of datagrams that were echoed at least once.
    pub echoed: u32,
    /// Number of datagrams that were echoed more than once.
    pub duplicates: u32,
    /// Number of datagrams that the sender's kernel rejected.
    pub send_errors: u32,
    /// Sequence numbers of the datagrams that were not echoed.
    pub lost: Vec<u32>,
    /// The time at which the first lost datagram was sent.
    pub first_lost: Option<SystemTime>,
    /// The longest interval between two consecutive echoes.
    pub longest_gap: Duration,
}

impl StreamResult {
    /// Fails if any datagram was lost or could not be sent, or if none was sent.
    pub fn expect_no_loss(&self) -> Result<&Self> {
        ensure_invariant!(
            self.lost.is_empty() && self.send_errors == 0 && self.sent > 0,
            "{}",
            self.summary()
        );
        Ok(self)
    }

    /// Describes the result in one line, including which datagrams were lost and when the loss
    /// began.
    pub fn summary(&self) -> String {
        let mut text = format!("{} sent, {} lost", self.sent, self.lost.len());
        if let Some(at) = self.first_lost {
            // Use the same time format as the agents' logs.
            let at = humantime::format_rfc3339_millis(at);
            text += &format!(" (since {at}: {})", format_ranges(&self.lost));
        }
        if self.send_errors > 0 {
            text += &format!(", {} send errors", self.send_errors);
        }
        text + &format!(", longest gap {} ms", self.longest_gap.as_millis())
    }
}

/// Formats ascending numbers as ranges, such as `3-7, 9`. Only the first ten ranges are shown.
fn format_ranges(numbers: &[u32]) -> String {
    const MAX_RANGES: usize = 10;
    let mut runs: Vec<String> = numbers
        .chunk_by(|one, next| one + 1 == *next)
        .map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            run => run.iter().map(u32::to_string).collect(),
        })
        .collect();
    if runs.len() > MAX_RANGES {
        runs.truncate(MAX_RANGES);
        runs.push("…".to_owned());
    }
    runs.join(", ")
}

impl Stream {
    /// Starts sending `rate` datagrams per second, and waits for the first echo. Each datagram has
    /// `size` bytes: a 4-byte sequence number followed by repetitions of `payload`.
    pub fn start(
        from: &Netns,
        to: SocketAddr,
        rate: u32,
        size: usize,
        payload: &[u8],
    ) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let padding: Vec<u8> = payload
            .iter()
            .copied()
            .cycle()
            .take(size.saturating_sub(4))
            .collect();
        let (ready, wait) = std::sync::mpsc::channel();
        let thread = from.spawn(move || run(to, rate, &padding, &stopped, &ready))?;
        let stream = Self {
            stop,
            thread: Some(thread),
        };
        match wait.recv_timeout(Duration::from_secs(10)) {
            Ok(()) => Ok(stream),
            Err(_) => {
                let result = stream.stop();
                Err(anyhow!("no echo from {to} within 10 s: {result:?}"))
            }
        }
    }

    /// Stops the stream, waits for late echoes, and returns the statistics.
    pub fn stop(mut self) -> Result<StreamResult> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread
            .take()
            .context("a stream is stopped once")?
            .join()
            .map_err(|_| anyhow!("the stream's thread panicked"))??
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn run(
    to: SocketAddr,
    rate: u32,
    padding: &[u8],
    stop: &Arc<AtomicBool>,
    ready: &std::sync::mpsc::Sender<()>,
) -> Result<StreamResult> {
    let any = Family::from_ip(to.ip()).unspecified();
    let socket = UdpSocket::bind((any, 0)).context("open a UDP socket")?;
    socket
        .connect(to)
        .with_context(|| format!("connect to {to}"))?;
    socket.set_read_timeout(Some(POLL_INTERVAL))?;
    enlarge_receive_buffer(&socket).context("enlarge a receive buffer")?;
    let done = Arc::new(AtomicBool::new(false));
    let echoed = Arc::new(AtomicU32::new(0));
    let receiver = thread::spawn({
        let (socket, done, ready) = (socket.try_clone()?, Arc::clone(&done), ready.clone());
        let echoed = Arc::clone(&echoed);
        move || receive(&socket, &done, &echoed, &ready)
    });

    let started = Instant::now();
    let mut sent_at = Vec::new();
    let mut result = StreamResult::default();
    let mut datagram = Vec::with_capacity(padding.len() + 4);
    while !stop.load(Ordering::Relaxed) {
        datagram.clear();
        datagram.extend(result.sent.to_be_bytes());
        datagram.extend(padding);
        sent_at.push(SystemTime::now());
        if socket.send(&datagram).is_err() {
            result.send_errors += 1;
        }
        result.sent += 1;
        let next_send = started + Duration::from_secs(1) * result.sent / rate;
        thread::sleep(next_send.saturating_duration_since(Instant::now()));
    }
    // Wait for outstanding echoes, after which they count as lost. The extra sleep below catches
    // duplicates.
    let mut late = (echoed.load(Ordering::Relaxed), Instant::now());
    while late.0 < result.sent && late.1.elapsed() < LATE_ECHO_TIMEOUT {
        thread::sleep(POLL_INTERVAL);
        let now = echoed.load(Ordering::Relaxed);
        if now > late.0 {
            late = (now, Instant::now());
        }
    }
    thread::sleep(Duration::from_millis(300));
    done.store(true, Ordering::Relaxed);
    let (seen, longest_gap) = receiver
        .join()
        .map_err(|_| anyhow!("the stream's receiver panicked"))?;
    for number in 0..result.sent {
        match seen.get(number as usize).copied().unwrap_or(0) {
            0 => result.lost.push(number),
            count => {
                result.echoed += 1;
                result.duplicates += u32::from(count > 1);
            }
        }
    }
    let first = result.lost.first().map(|number| *number as usize);
    result.first_lost = first.and_then(|number| sent_at.get(number).copied());
    result.longest_gap = longest_gap;
    Ok(result)
}

/// Receives echoes until `done` is set. Returns the number of echoes per sequence number, and the
/// longest gap between echoes.
fn receive(
    socket: &UdpSocket,
    done: &AtomicBool,
    echoed: &AtomicU32,
    ready: &std::sync::mpsc::Sender<()>,
) -> (Vec<u8>, Duration) {
    let mut seen: Vec<u8> = Vec::new();
    let mut last: Option<Instant> = None;
    let mut longest_gap = Duration::ZERO;
    let mut buffer = vec![0; 65536];
    loop {
        match socket.recv(&mut buffer) {
            Ok(length) if length >= 4 => {
                let number = u32::from_be_bytes([buffer[0], buffer[1], buffer[2], buffer[3]]);
                let index = number as usize;
                if seen.len() <= index {
                    seen.resize(index + 1, 0);
                }
                seen[index] = seen[index].saturating_add(1);
                if seen[index] == 1 {
                    echoed.fetch_add(1, Ordering::Relaxed);
                }
                let now = Instant::now();
                if let Some(last) = last {
                    longest_gap = longest_gap.max(now - last);
                } else {
                    // The channel is closed if `Stream::start` has already timed out.
                    let _waiting = ready.send(());
                }
                last = Some(now);
            }
            Ok(_) => {}
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut
                ) => {}
            // The error comes from an ICMP message about an earlier datagram.
            Err(_) => thread::sleep(Duration::from_millis(1)),
        }
        if done.load(Ordering::Relaxed) {
            return (seen, longest_gap);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_sequence_numbers_are_formatted_as_ranges() {
        assert_eq!(format_ranges(&[3, 4, 5, 9, 11, 12]), "3-5, 9, 11-12");
        let scattered: Vec<u32> = (0..40).step_by(2).collect();
        assert_eq!(
            format_ranges(&scattered),
            "0, 2, 4, 6, 8, 10, 12, 14, 16, 18, …"
        );
    }
}
