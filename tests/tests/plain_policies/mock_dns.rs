//! A mock upstream DNS server that records its queries.

use std::{
    fs,
    io::{self, Read as _, Write as _},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::Result;
use overlay_tests::{cluster::Agent, lab::Netns};

/// The server's address. A container can reach it only through a process on the host.
pub const MOCK_DNS_IP: &str = "127.0.0.2";
/// The QR flag in the third byte of the header (RFC 1035 section 4.1.1).
const RESPONSE_FLAG: u8 = 0x80;

/// Responds to every UDP and TCP query with NOERROR and no records, until it is dropped.
pub struct MockDns {
    state: Arc<State>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct State {
    queries: Mutex<Vec<Vec<u8>>>,
    is_done: AtomicBool,
}

impl MockDns {
    pub fn start(host: &Netns) -> Result<Self> {
        let udp = host.enter(|| UdpSocket::bind((MOCK_DNS_IP, 53)))??;
        let tcp = host.enter(|| TcpListener::bind((MOCK_DNS_IP, 53)))??;
        udp.set_read_timeout(Some(Duration::from_millis(50)))?;
        tcp.set_nonblocking(true)?;
        let state = Arc::new(State::default());
        let shared = Arc::clone(&state);
        let thread = Some(thread::spawn(move || shared.serve(&udp, &tcp)));
        Ok(Self { state, thread })
    }

    /// Returns the number of queries so far whose name contains `label`.
    pub fn count(&self, label: &str) -> usize {
        let queries = self.state.queries.lock().expect("no panic");
        let has_label = |query: &&Vec<u8>| String::from_utf8_lossy(query).contains(label);
        queries.iter().filter(has_label).count()
    }
}

impl Drop for MockDns {
    fn drop(&mut self) {
        self.state.is_done.store(true, Ordering::Relaxed);
        let _panicked = self.thread.take().map(JoinHandle::join);
    }
}

impl State {
    fn serve(&self, udp: &UdpSocket, tcp: &TcpListener) {
        let mut buffer = [0; 512];
        while !self.is_done.load(Ordering::Relaxed) {
            if let Ok((len, client)) = udp.recv_from(&mut buffer) {
                let _sent = udp.send_to(&self.respond(&buffer[..len]), client);
            }
            if let Ok((mut stream, _)) = tcp.accept() {
                let _sent = stream
                    .set_read_timeout(Some(Duration::from_secs(2)))
                    .and_then(|()| read_message(&mut stream))
                    .and_then(|query| write_message(&mut stream, &self.respond(&query)));
            }
        }
    }

    fn respond(&self, query: &[u8]) -> Vec<u8> {
        self.queries.lock().expect("no panic").push(query.to_vec());
        let mut response = query.to_vec();
        response[2] |= RESPONSE_FLAG;
        response
    }
}

/// Makes a running agent forward its queries to the [`MockDns`] on its host. Returns the agent's
/// previous configuration.
pub fn forward_to_mock(agent: &Agent) -> Result<String> {
    let original = fs::read_to_string(agent.config_path())?;
    let config = format!("{original}\n[dns]\nupstream = [\"{MOCK_DNS_IP}:53\"]\n");
    fs::write(agent.config_path(), config)?;
    agent.reload()?;
    Ok(original)
}

/// Reads a DNS message after its length prefix (RFC 1035 section 4.2.2).
pub fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut len = [0; 2];
    stream.read_exact(&mut len)?;
    let mut message = vec![0; u16::from_be_bytes(len).into()];
    stream.read_exact(&mut message)?;
    Ok(message)
}

pub fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let len = (message.len() as u16).to_be_bytes();
    stream.write_all(&[&len[..], message].concat())
}
