//! Traffic generators and servers that run between network namespaces and report loss and
//! corruption.

mod backend;
mod icmp_echo;
mod iperf;
mod paced_flow;
mod ping;
mod source;
mod stream;
mod tcp;
mod tcp_loss;
mod udp;

pub use self::source::{observed_source, wait_for_source};
pub use self::{
    backend::{Backend, Greeting, Session, UdpClient},
    iperf::{Iperf, IperfResult},
    paced_flow::PacedFlow,
    ping::{Ping, PingResult},
    stream::{Stream, StreamResult},
    tcp::{TcpEcho, Trickle, transfer, transfers_while},
    tcp_loss::TcpLossMeter,
    udp::{Datagram, UdpEcho, UdpSink},
};

use std::time::Duration;

/// Interval at which server threads check their stop flag.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
