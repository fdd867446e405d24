//! A service backend that identifies itself to its clients, and the matching TCP and UDP clients.

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::net::{Shutdown, shutdown};

use crate::lab::Netns;

/// Time limit for a response, long enough for a busy machine.
const IO_TIMEOUT: Duration = Duration::from_secs(20);

/// An echo server on TCP and UDP port 8080, which stops when dropped. It sends a line with its name
/// and the client's address before the echoed data.
#[derive(Debug)]
pub struct Backend {
    stop: Arc<AtomicBool>,
    listener: TcpListener,
    threads: Vec<JoinHandle<()>>,
}

impl Backend {
    pub fn start(netns: &Netns, name: &str) -> Result<Self> {
        let bound = || {
            io::Result::Ok((
                TcpListener::bind("[::]:8080")?,
                UdpSocket::bind("[::]:8080")?,
            ))
        };
        let (listener, socket) = netns.enter(bound)??;
        socket.set_read_timeout(Some(Duration::from_millis(200)))?;
        let stop = Arc::new(AtomicBool::new(false));
        let greeting = {
            let name = name.to_owned();
            move |client: SocketAddr| format!("{name} {}\n", client.ip().to_canonical())
        };
        let tcp = thread::spawn({
            let (listener, greeting) = (listener.try_clone()?, greeting.clone());
            move || {
                while let Ok((mut stream, client)) = listener.accept() {
                    let greeting = greeting(client);
                    thread::spawn(move || {
                        stream.set_read_timeout(Some(10 * IO_TIMEOUT))?;
                        stream.write_all(greeting.as_bytes())?;
                        io::copy(&mut &stream, &mut &stream)
                    });
                }
            }
        });
        let udp = thread::spawn({
            let stop = stop.clone();
            move || {
                let mut datagram = vec![0; 1 << 16];
                while !stop.load(Ordering::Relaxed) {
                    if let Ok((length, client)) = socket.recv_from(&mut datagram) {
                        let response = [greeting(client).as_bytes(), &datagram[..length]].concat();
                        let _lost = socket.send_to(&response, client);
                    }
                }
            }
        });
        Ok(Self {
            stop,
            listener,
            threads: vec![tcp, udp],
        })
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _closed = shutdown(&self.listener, Shutdown::Both);
        for thread in self.threads.drain(..) {
            // If the thread panicked, the panic message has already been printed.
            let _panicked = thread.join();
        }
    }
}

/// The name of the backend that responded, and the client address that the backend saw.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Greeting {
    pub backend: String,
    pub client: IpAddr,
}

impl Greeting {
    fn parse(line: &[u8]) -> Result<Self> {
        let line = String::from_utf8_lossy(line);
        let (backend, client) = line.trim().split_once(' ').context("no greeting")?;
        Ok(Self {
            backend: backend.to_owned(),
            client: client.parse()?,
        })
    }
}

/// A TCP connection to a [`Backend`].
#[derive(Debug)]
pub struct Session {
    pub greeting: Greeting,
    stream: TcpStream,
}

impl Session {
    /// Connects to `to` from the calling thread's network namespace, and reads the greeting.
    pub fn open(to: SocketAddr) -> Result<Self> {
        Self::from_stream(TcpStream::connect_timeout(&to, IO_TIMEOUT)?)
    }

    pub fn from_stream(stream: TcpStream) -> Result<Self> {
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        let mut line = Vec::new();
        BufReader::new(&stream).read_until(b'\n', &mut line)?;
        let greeting = Greeting::parse(&line)?;
        Ok(Self { greeting, stream })
    }

    /// Sends `bytes` and checks that the backend echoes them.
    pub fn echo(&self, bytes: &[u8]) -> Result<()> {
        let mut echoed = vec![0; bytes.len()];
        thread::scope(|scope| {
            let sent = scope.spawn(|| (&self.stream).write_all(bytes));
            let read = (&self.stream).read_exact(&mut echoed);
            sent.join().expect("no panic").and(read)
        })?;
        ensure!(echoed == bytes, "the echo differs from the request");
        Ok(())
    }
}

/// A UDP client for a [`Backend`]. Its socket is connected, so it accepts replies only from the
/// address that it sends to.
#[derive(Debug)]
pub struct UdpClient(UdpSocket);

impl UdpClient {
    pub fn new(netns: &Netns, port: u16, to: SocketAddr) -> Result<Self> {
        let any: IpAddr = if to.is_ipv4() {
            [0; 4].into()
        } else {
            [0; 16].into()
        };
        let socket = netns.enter(|| UdpSocket::bind((any, port)))??;
        socket.connect(to)?;
        socket.set_read_timeout(Some(Duration::from_secs(1)))?;
        Ok(Self(socket))
    }

    /// Sends a datagram, waits up to a second for its echo, and returns the backend's greeting.
    pub fn request(&self, bytes: &[u8]) -> Result<Greeting> {
        self.0.send(bytes)?;
        let mut response = vec![0; 1 << 16];
        loop {
            let length = self.0.recv(&mut response)?;
            // Skip late replies to earlier requests, which end with a different payload.
            if let Some(line) = response[..length].strip_suffix(bytes) {
                return Greeting::parse(line);
            }
        }
    }
}
