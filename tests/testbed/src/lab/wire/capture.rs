//! Captures frames on network devices in background threads.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use anyhow::{Result, anyhow};

use super::{
    CapturedFrames, FrameKind, Record,
    ring::{Ring, retire_timeout},
};
use crate::lab::Netns;

/// Must match the marker in `xtask/src/test/retry.rs`.
const UNREAD_CLEARTEXT_MARKER: &str = "CLEARTEXT IN AN UNREAD CAPTURE";

/// Returns the capture memory limit per device in bytes. It is 3/16 of the RAM (384 MiB in the
/// usual 2 GiB guest), up to 1,152 MiB.
fn memory_limit() -> usize {
    const MAX_BYTES: usize = 1152 << 20;
    let system = rustix::system::sysinfo();
    MAX_BYTES.min((system.totalram as usize).saturating_mul(system.mem_unit as usize) / 16 * 3)
}

/// Selects whether a capture includes only received frames, or transmitted frames too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Received,
    Both,
}

/// A packet capture that is in progress on one or more devices.
#[derive(Debug)]
pub struct Capture {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<DeviceCapture>>>,
    devices: Vec<String>,
    /// The nodes that may repeat nonces, or `None` if nonces are not checked.
    exempt_nodes: Option<Vec<u32>>,
}

/// The frames captured on one device.
#[derive(Debug, Default)]
struct DeviceCapture {
    bytes: Vec<u8>,
    records: Vec<Record>,
    missed: u32,
    discarded: u64,
}

impl Capture {
    /// Starts capturing on `devices` in `netns`. All frames sent after this returns are captured.
    ///
    /// Unlike [`crate::lab::Lab::capture`], this does not check nonces, so it also serves tests that
    /// repeat them on purpose.
    pub fn start(netns: &Netns, devices: &[String], direction: Direction) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let started = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let mut threads = Vec::new();
        for (number, device) in devices.iter().enumerate() {
            let ring = Ring::open(netns, device, direction == Direction::Received)?;
            let stop = Arc::clone(&stop);
            threads.push(thread::spawn(move || {
                capture_device(ring, number, started, &stop)
            }));
        }
        Ok(Self {
            stop,
            threads,
            devices: devices.to_vec(),
            exempt_nodes: None,
        })
    }

    /// Makes [`Self::stop`] fail if a nonce encrypts two different packets.
    pub fn checking_nonces(self) -> Self {
        self.checking_nonces_except(&[])
    }

    /// Like [`Self::checking_nonces`], but ignores the packets that `nodes` encrypt.
    pub fn checking_nonces_except(mut self, nodes: &[u32]) -> Self {
        self.exempt_nodes = Some(nodes.to_vec());
        self
    }

    /// Leaves the check of the nonces to the caller.
    pub fn without_nonce_check(mut self) -> Self {
        self.exempt_nodes = None;
        self
    }

    /// Stops the capture and returns all frames that had arrived, sorted by time.
    pub fn stop(mut self) -> Result<CapturedFrames> {
        self.finish()
    }

    fn finish(&mut self) -> Result<CapturedFrames> {
        self.stop.store(true, Ordering::Relaxed);
        let mut wire = CapturedFrames {
            bytes: Vec::new(),
            records: Vec::new(),
            devices: std::mem::take(&mut self.devices),
            missed: 0,
            discarded: 0,
        };
        for thread in self.threads.drain(..) {
            let captured = thread
                .join()
                .map_err(|_| anyhow!("a capturing thread panicked"))??;
            wire.bytes.push(captured.bytes);
            wire.records.extend(captured.records);
            wire.missed += captured.missed;
            wire.discarded += captured.discarded;
        }
        wire.records.sort_by_key(|record| record.at);
        if let Some(exempt_nodes) = &self.exempt_nodes {
            wire.check_nonces(exempt_nodes)?;
        }
        Ok(wire)
    }

    /// Ends the capture, and returns the line that it prints if it is dropped without [`Self::stop`].
    pub fn unread_evidence(&mut self) -> Option<String> {
        match self.finish() {
            Ok(wire) => match wire.count(|kind| matches!(kind, FrameKind::Vxlan(_))) {
                0 => None,
                count => Some(format!("{UNREAD_CLEARTEXT_MARKER}: {count} VXLAN frames")),
            },
            Err(error) => Some(format!("{error:#}")),
        }
    }
}

/// A test that fails early does not read its capture. The test's output then gets any evidence of a
/// leak or a repeated nonce, so that `cargo xtask test` does not retry it.
impl Drop for Capture {
    fn drop(&mut self) {
        if let Some(evidence) = self.unread_evidence() {
            println!("{evidence}");
        }
    }
}

/// Reads frames from one device's ring until `stop` is set. Frame times are made relative to
/// `started`, which is a time since the Unix epoch.
fn capture_device(
    mut ring: Ring,
    device: usize,
    started: Duration,
    stop: &AtomicBool,
) -> Result<DeviceCapture> {
    // Time after the stop request by which the kernel has handed over all earlier frames.
    let flush_delay = 3 * retire_timeout();
    let limit = memory_limit();
    let mut captured = DeviceCapture::default();
    // The time of the stop request, on the clock of the frames and on the monotonic clock.
    let mut stopping: Option<(Duration, Instant)> = None;
    loop {
        let is_stopping = stop.load(Ordering::Relaxed);
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let polled = Instant::now();
        let stopped_at = is_stopping.then(|| *stopping.get_or_insert((now, polled)));
        let mut newest = Duration::ZERO;
        let got_block = ring.read_block(|frame| {
            newest = frame.at;
            if !frame.complete || captured.bytes.len() + frame.bytes.len() > limit {
                captured.discarded += 1;
                return;
            }
            let start = captured.bytes.len();
            if frame.lacks_ethernet {
                // The analysis and the pcap files expect an Ethernet header.
                let is_ipv6 = frame.bytes.first().is_some_and(|byte| byte >> 4 == 6);
                captured.bytes.extend([0; 12]);
                captured
                    .bytes
                    .extend(if is_ipv6 { [0x86, 0xdd] } else { [8, 0] });
            }
            captured.bytes.extend_from_slice(frame.bytes);
            captured.records.push(Record {
                start,
                length: captured.bytes.len() - start,
                device,
                at: frame.at.saturating_sub(started),
            });
        });
        // Under constant traffic the ring is never empty, so a late frame also ends the capture.
        let is_flushed = |(at, instant): (Duration, Instant)| match got_block {
            true => newest > at + flush_delay,
            false => polled > instant + flush_delay,
        };
        if stopped_at.is_some_and(is_flushed) {
            break;
        }
        if !got_block {
            ring.wait()?;
        }
    }
    captured.missed = ring.missed()?;
    Ok(captured)
}
