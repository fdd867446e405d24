//! A TCP and UDP server that tells each client its own name and the client's address.

use std::{
    io::{self, Write as _},
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result};
use overlay_tests::lab::Netns;

const TIMEOUT: Duration = Duration::from_millis(700);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Copy)]
pub enum Protocol {
    Tcp,
    Udp,
}

pub const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

/// The server runs until this value is dropped.
pub struct Responder {
    _running: Arc<()>,
}

impl Responder {
    /// Listens on all addresses of both IP families.
    pub fn start(netns: &Netns, name: &'static str, port: u16) -> Result<Self> {
        Self::start_at(netns, name, (Ipv6Addr::UNSPECIFIED, port).into())
    }

    pub fn start_at(netns: &Netns, name: &'static str, at: SocketAddr) -> Result<Self> {
        let listener = netns.enter(|| TcpListener::bind(at))??;
        let socket = netns.enter(|| UdpSocket::bind(at))??;
        listener.set_nonblocking(true)?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        let running = Arc::new(());
        let owner = Arc::downgrade(&running);
        let text = move |client: SocketAddr| format!("{name} {}", client.ip().to_canonical());
        thread::spawn(move || {
            while owner.strong_count() > 0 {
                // A client that gets no response reports the failure.
                if let Ok((mut stream, client)) = listener.accept() {
                    let _ignored = stream.write_all(text(client).as_bytes());
                }
                if let Ok((_, client)) = socket.recv_from(&mut [0; 64]) {
                    let _ignored = socket.send_to(text(client).as_bytes(), client);
                }
            }
        });
        Ok(Self { _running: running })
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Response {
    pub server: String,
    /// The client's address, as the server sees it.
    pub client: IpAddr,
}

/// Returns the payload of a UDP request.
pub fn request_text(port: u16) -> String {
    format!("request for port {port}.")
}

/// Sends one request from a new port.
pub fn request(from: &Netns, protocol: Protocol, to: SocketAddr) -> Result<Response> {
    let text = from.enter(|| match protocol {
        Protocol::Tcp => {
            let stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            io::read_to_string(stream)
        }
        Protocol::Udp => {
            let socket = UdpSocket::bind(if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
            socket.connect(to)?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            socket.send(request_text(to.port()).as_bytes())?;
            let mut buffer = [0; 64];
            let length = socket.recv(&mut buffer)?;
            Ok(String::from_utf8_lossy(&buffer[..length]).into_owned())
        }
    })??;
    let (server, client) = text.split_once(' ').context("empty response")?;
    Ok(Response {
        server: server.to_owned(),
        client: client.parse()?,
    })
}
