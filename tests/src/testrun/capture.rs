//! Captures the cloned frames that a BPF program sends to the sandbox's devices during a test run.

use std::{
    collections::BTreeMap,
    io,
    net::UdpSocket,
    time::{Duration, Instant},
};

use crate::lab::{bind_packet_socket, packet_socket};

/// A packet socket on each captured device, by ifindex.
#[derive(Debug)]
pub struct Capture {
    // `UdpSocket` is used only for its receive methods, which work on any socket.
    sockets: BTreeMap<u32, UdpSocket>,
}

impl Capture {
    pub fn start(devices: &[u32]) -> io::Result<Self> {
        let sockets = devices
            .iter()
            .map(|device| Ok((*device, listen(*device)?)))
            .collect::<io::Result<_>>()?;
        Ok(Self { sockets })
    }

    /// Returns the captured frames, ordered by device and then by arrival. Waits for `expected`
    /// frames, and briefly longer to catch unexpected ones.
    pub fn frames(&self, expected: usize) -> io::Result<Vec<(u32, Vec<u8>)>> {
        const CAPTURE_TIMEOUT: Duration = Duration::from_secs(2);
        const QUIET_PERIOD: Duration = Duration::from_millis(50);
        let start = Instant::now();
        let mut last = start;
        let mut frames: BTreeMap<u32, Vec<Vec<u8>>> = BTreeMap::new();
        let mut count = 0;
        let mut buffer = vec![0; 1 << 16];
        loop {
            let mut idle = true;
            for (device, socket) in &self.sockets {
                while let Some(frame) = receive(socket, &mut buffer)? {
                    if is_kernel_generated(&frame) {
                        continue;
                    }
                    frames.entry(*device).or_default().push(frame);
                    count += 1;
                    idle = false;
                    last = Instant::now();
                }
            }
            if idle
                && (count >= expected && last.elapsed() > QUIET_PERIOD
                    || start.elapsed() > CAPTURE_TIMEOUT)
            {
                break;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(frames
            .into_iter()
            .flat_map(|(device, frames)| frames.into_iter().map(move |frame| (device, frame)))
            .collect())
    }
}

/// Returns whether the kernel's own IPv6 stack sent the frame, which is assumed if the source is
/// `::` or link-local.
fn is_kernel_generated(frame: &[u8]) -> bool {
    frame.len() >= 14 + 40
        && frame[12..14] == [0x86, 0xdd]
        && (frame[22..38] == [0; 16] || frame[22] == 0xfe && frame[23] & 0xc0 == 0x80)
}

fn listen(device: u32) -> io::Result<UdpSocket> {
    let socket = packet_socket()?;
    bind_packet_socket(&socket, device)?;
    let socket = UdpSocket::from(socket);
    socket.set_nonblocking(true)?;
    Ok(socket)
}

fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<Option<Vec<u8>>> {
    match socket.recv(buffer) {
        Ok(length) => Ok(Some(buffer[..length].to_vec())),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        Err(error) => Err(error),
    }
}
