//! Replies to the probes that the agents send to the fake nodes. Without a reply, the agents would
//! consider every backend unreachable, and would leave it out of the BPF maps.

use std::{
    sync::{Arc, Weak},
    thread,
};

use anyhow::Result;
use overlay_ebpf::{
    abi::Vni,
    packet::ip_protocol::{ICMP, UDP},
};

use super::{AGENT_NODES, fake_node::control_address};
use overlay_tests::lab::{Lab, RawSocket};

/// The offsets of the headers in a VXLAN frame that has IPv4 both outside and inside.
const OUTER_IP: usize = 14;
const OUTER_UDP: usize = OUTER_IP + 20;
const VXLAN: usize = OUTER_UDP + 8;
const INNER_ETHERNET: usize = VXLAN + 8;
const INNER_IP: usize = INNER_ETHERNET + 14;
const ECHO: usize = INNER_IP + 20;
const ECHO_REQUEST: u8 = 8;

/// Threads that reply on the router's ports until this value is dropped. They have no SAs, so they
/// reply only to the probes of unencrypted networks.
pub struct ProbeReplies {
    _alive: Arc<()>,
}

impl ProbeReplies {
    pub fn start(lab: &Lab) -> Result<Self> {
        let alive = Arc::new(());
        for node in AGENT_NODES {
            let socket = RawSocket::open_receiver(&lab.underlay.netns, &format!("port{node}"))?;
            let alive = Arc::downgrade(&alive);
            thread::spawn(move || serve(&socket, &alive));
        }
        Ok(Self { _alive: alive })
    }
}

fn serve(socket: &RawSocket, alive: &Weak<()>) -> Result<()> {
    let mut buffer = Vec::new();
    while alive.strong_count() > 0 {
        if let Some(reply) = socket.receive(&mut buffer)?.and_then(reply_to) {
            socket.send(&reply)?;
        }
    }
    Ok(())
}

/// Returns the reply if `frame` is a probe for a fake node.
fn reply_to(frame: &[u8]) -> Option<Vec<u8>> {
    let header = frame.get(..ECHO + 8)?;
    let fake_vtep = overlay_dataplane::step::to_mapped_bytes(control_address(0).ip());
    let is_probe = header[OUTER_IP + 9] == UDP
        && header[OUTER_IP + 16..][..2] == fake_vtep[12..14]
        && header[VXLAN + 4..][..3] == Vni::PLAIN_PROBES.get().to_be_bytes()[1..]
        && header[INNER_IP + 9] == ICMP
        && header[ECHO] == ECHO_REQUEST;
    if !is_probe {
        return None;
    }
    let mut reply = frame.to_vec();
    // Swapping the source and destination addresses does not change a checksum.
    for (start, len) in [
        (0, 6),
        (OUTER_IP + 12, 4),
        (INNER_ETHERNET, 6),
        (INNER_IP + 12, 4),
    ] {
        reply[start..][..2 * len].rotate_left(len);
    }
    reply[OUTER_UDP + 6..][..2].fill(0);
    reply[ECHO] = 0;
    let checksum = u16::from_be_bytes([reply[ECHO + 2], reply[ECHO + 3]]);
    let (checksum, carry) = checksum.overflowing_add(u16::from(ECHO_REQUEST) << 8);
    reply[ECHO + 2..][..2].copy_from_slice(&(checksum + u16::from(carry)).to_be_bytes());
    Some(reply)
}
