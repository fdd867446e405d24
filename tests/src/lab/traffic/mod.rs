//! Traffic between namespaces, and what came of it.

mod backend;
mod iperf;
mod ping;
mod source;
mod stream;
mod talk;
mod tcp;
mod udp;

pub use self::source::{arrives_from, source_seen};
pub use self::{
    backend::{Backend, Greeting, Session, UdpClient},
    iperf::{Iperf, IperfResult},
    ping::{Ping, PingResult},
    stream::{Stream, StreamResult},
    talk::Talk,
    tcp::{TcpEcho, Trickle, transfer, transfers_while},
    udp::{Datagram, UdpEcho, UdpSink},
};

use std::time::Duration;

/// How long servers look away before they see that they shall stop.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
