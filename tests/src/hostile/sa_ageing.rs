//! Sets the counters of installed SAs, which imitates hours of traffic or a restored snapshot.

use std::{
    fs::File,
    io::{Read as _, Write as _},
    net::IpAddr,
};

use anyhow::{Result, bail, ensure};
use overlay_dataplane::{desired::DataPlaneSettings, objects::StateMode};
use overlay_kernel::xfrm::{Handle, Ownership};
use rustix::net::{AddressFamily, SocketType, netlink, socket};

use crate::lab::Netns;

/// Message and attribute types of linux/xfrm.h.
const XFRM_MSG_NEWAE: u16 = 30;
const XFRMA_LTIME_VAL: u16 = 9;
const XFRMA_REPLAY_ESN_VAL: u16 = 23;

/// Sets the sequence number and the packet count of all SAs in `netns` that carry the traffic to
/// the IPv4 address `receiver`.
pub fn set_sa_counters(netns: &Netns, receiver: IpAddr, sequence: u64, packets: u64) -> Result<()> {
    let IpAddr::V4(address) = receiver else {
        bail!("{receiver} is not an IPv4 address");
    };
    netns.block_on(async || {
        let handle = Handle::open(Ownership::from_settings(&DataPlaneSettings::default()))?;
        let mut states = handle.observe_states().await?;
        states.retain(|key, _| key.destination == receiver);
        ensure!(!states.is_empty(), "no SA to {receiver}");
        let socket = socket(AddressFamily::NETLINK, SocketType::RAW, Some(netlink::XFRM))?;
        let mut socket = File::from(socket);
        for (key, state) in states {
            // struct xfrm_aevent_id
            let mut id = [0; 48];
            id[..4].copy_from_slice(&address.octets());
            id[16..20].copy_from_slice(&key.spi.get().to_be_bytes());
            id[20..22].copy_from_slice(&(libc::AF_INET as u16).to_ne_bytes());
            id[22] = libc::IPPROTO_ESP as u8;
            // struct xfrm_replay_state_esn
            let words = state.replay_window.div_ceil(32);
            let mut replay = vec![0_u32; 6 + words as usize];
            (replay[0], replay[5]) = (words, state.replay_window);
            let low = if state.mode == StateMode::Transport {
                1
            } else {
                2
            };
            (replay[low], replay[low + 2]) = (sequence as u32, (sequence >> 32) as u32);
            let replay = attribute(XFRMA_REPLAY_ESN_VAL, bytemuck::cast_slice(&replay));
            // struct xfrm_lifetime_cur. The fixed installation time identifies the SA between calls.
            let lifetime = attribute(XFRMA_LTIME_VAL, bytemuck::bytes_of(&[0, packets, 1, 1]));
            request(&mut socket, &[&id[..], &replay, &lifetime].concat())?;
        }
        Ok(())
    })
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    [bytemuck::bytes_of(&[4 + value.len() as u16, kind]), value].concat()
}

fn request(socket: &mut File, body: &[u8]) -> Result<()> {
    let len = (16 + body.len() as u32).to_ne_bytes();
    let flags = (libc::NLM_F_REQUEST | libc::NLM_F_REPLACE | libc::NLM_F_ACK) as u16;
    let kind = [XFRM_MSG_NEWAE, flags];
    socket.write_all(&[&len[..], bytemuck::bytes_of(&kind), &[0; 8], body].concat())?;
    let mut response = [0; 20];
    socket.read_exact(&mut response)?;
    let errno = -bytemuck::pod_read_unaligned::<i32>(&response[16..]);
    // The agent may have removed the SA since the dump.
    ensure!(
        matches!(errno, 0 | libc::ESRCH),
        "XFRM_MSG_NEWAE failed with errno {errno}"
    );
    Ok(())
}
