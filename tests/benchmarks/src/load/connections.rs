//! Measures the rate of sequential TCP connections, each with one request and one response.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use rustix::net::{Shutdown, shutdown};

use super::{LoadPath, Measurement, STALL_TIMEOUT, latency::Latencies};

/// Size of a request and of a response, in bytes.
const MESSAGE_SIZE: usize = 64;

pub(super) fn run(path: &LoadPath<'_>, duration: Duration) -> Result<Measurement> {
    let server = Server::start(path)?;
    let address = server.address;
    let mut latencies = Latencies::default();
    let elapsed = path.client.enter(|| {
        let started = Instant::now();
        while started.elapsed() < duration {
            let opened = Instant::now();
            request_once(address)?;
            latencies.push(opened.elapsed());
        }
        Ok::<_, anyhow::Error>(started.elapsed())
    })??;
    Ok(latencies.into_measurement(elapsed))
}

/// Connects, sends one request and reads the response. The server closes first, so that the
/// client's ports do not stay in `TIME_WAIT`.
pub(super) fn request_once(address: SocketAddr) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, STALL_TIMEOUT).context("connect")?;
    stream.set_read_timeout(Some(STALL_TIMEOUT))?;
    stream
        .write_all(&[7; MESSAGE_SIZE])
        .context("failed to send a request")?;
    let mut response = Vec::with_capacity(MESSAGE_SIZE);
    stream
        .read_to_end(&mut response)
        .context("failed to read a response")?;
    ensure!(
        response.len() == MESSAGE_SIZE,
        "unexpected response size: {} bytes",
        response.len()
    );
    Ok(())
}

/// A TCP server that echoes one request per connection. It stops when dropped.
pub(super) struct Server {
    pub(super) address: SocketAddr,
    stop: Arc<AtomicBool>,
    listener: TcpListener,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    pub(super) fn start(path: &LoadPath<'_>) -> Result<Self> {
        let listener = path
            .server
            .enter(|| TcpListener::bind(path.bind_address()))?
            .context("listen")?;
        let address = path.service.unwrap_or(listener.local_addr()?);
        let stop = Arc::new(AtomicBool::new(false));
        let thread = thread::spawn({
            let (stop, listener) = (Arc::clone(&stop), listener.try_clone()?);
            move || {
                while !stop.load(Ordering::Relaxed) {
                    if let Ok((stream, _)) = listener.accept() {
                        // The client detects and reports failures.
                        let _failed = serve_connection(stream);
                    }
                }
            }
        });
        Ok(Self {
            address,
            stop,
            listener,
            thread: Some(thread),
        })
    }
}

fn serve_connection(mut stream: TcpStream) -> std::io::Result<()> {
    let mut request = [0; MESSAGE_SIZE];
    stream.set_read_timeout(Some(STALL_TIMEOUT))?;
    stream.read_exact(&mut request)?;
    stream.write_all(&request)
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        // Shutting down the listener wakes the thread if it is blocked in `accept`.
        let _closed = shutdown(&self.listener, Shutdown::Both);
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, the panic message has already been printed.
            let _panicked = thread.join();
        }
    }
}
