//! Measures request-response round trips between two threads, with one request in flight.

use std::{
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};

use super::{
    LoadPath, Measurement, STALL_TIMEOUT,
    latency::Latencies,
    packets::{is_timeout, socket_pair},
};

/// Size of a request and of a response, in bytes.
const MESSAGE_SIZE: usize = 64;

pub(super) fn udp(path: &LoadPath<'_>, duration: Duration) -> Result<Measurement> {
    let (client, server) = socket_pair(path)?;
    let _echo = Echo::start(server);
    let request = [7; MESSAGE_SIZE];
    let mut response = [0; MESSAGE_SIZE];
    let (mut latencies, mut lost) = (Latencies::default(), 0.0);
    let started = Instant::now();
    while started.elapsed() < duration {
        let sent = Instant::now();
        client.send(&request).context("failed to send a request")?;
        match client.recv(&mut response) {
            Ok(_) => latencies.push(sent.elapsed()),
            Err(error) if is_timeout(&error) => lost += 1.0,
            Err(error) => return Err(error).context("failed to receive a response"),
        }
    }
    let mut measurement = latencies.into_measurement(started.elapsed());
    measurement.details.insert("lost", lost);
    Ok(measurement)
}

pub(super) fn tcp(path: &LoadPath<'_>, duration: Duration) -> Result<Measurement> {
    let listener = path
        .server
        .enter(|| TcpListener::bind((path.address, 0)))?
        .context("listen")?;
    let address = listener.local_addr()?;
    let mut client = path
        .client
        .enter(|| TcpStream::connect_timeout(&address, STALL_TIMEOUT))?
        .context("connect")?;
    let (mut server, _) = listener.accept().context("accept")?;
    for end in [&client, &server] {
        end.set_nodelay(true)?;
        end.set_read_timeout(Some(STALL_TIMEOUT))?;
    }
    // The echo thread exits when the client closes the connection.
    let echo = thread::spawn(move || {
        let mut buffer = [0; MESSAGE_SIZE];
        while server.read_exact(&mut buffer).is_ok() && server.write_all(&buffer).is_ok() {}
    });
    let mut buffer = [7; MESSAGE_SIZE];
    let mut latencies = Latencies::default();
    let started = Instant::now();
    while started.elapsed() < duration {
        let sent = Instant::now();
        client
            .write_all(&buffer)
            .context("failed to send a request")?;
        client
            .read_exact(&mut buffer)
            .context("failed to read a response")?;
        latencies.push(sent.elapsed());
    }
    let elapsed = started.elapsed();
    drop(client);
    ensure!(echo.join().is_ok(), "the server panicked");
    Ok(latencies.into_measurement(elapsed))
}

/// A UDP echo server that stops when dropped.
pub(super) struct Echo {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Echo {
    /// Starts the server thread. `socket` must have a read timeout, so that the thread can notice
    /// the stop flag.
    pub(super) fn start(socket: UdpSocket) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let thread = thread::spawn({
            let stop = Arc::clone(&stop);
            move || {
                let mut buffer = [0; MESSAGE_SIZE];
                while !stop.load(Ordering::Relaxed) {
                    if let Ok((length, from)) = socket.recv_from(&mut buffer) {
                        // The client counts a failed send as a lost datagram.
                        let _lost = socket.send_to(&buffer[..length], from);
                    }
                }
            }
        });
        Self {
            stop,
            thread: Some(thread),
        }
    }
}

impl Drop for Echo {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, the panic message has already been printed.
            let _panicked = thread.join();
        }
    }
}
