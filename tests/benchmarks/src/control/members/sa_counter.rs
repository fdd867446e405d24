//! Reads the number of SAs in a network namespace, at a cost that does not depend on that number.

use std::{
    fs::File,
    io::{Read as _, Write as _},
};

use anyhow::{Context as _, Result, ensure};
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};

use overlay_tests::lab::Netns;

const XFRM_MSG_NEWSADINFO: u16 = 0x22;
const XFRM_MSG_GETSADINFO: u16 = 0x23;
const XFRMA_SAD_CNT: u16 = 1;
/// Length of a netlink header and of the flags word that follows it in both messages.
const HEAD_LEN: usize = 20;

/// An XFRM netlink socket.
pub struct SaCounter(File);

impl SaCounter {
    pub fn open(netns: &Netns) -> Result<Self> {
        let socket = netns.enter(|| {
            let (family, flags) = (AddressFamily::NETLINK, SocketFlags::CLOEXEC);
            socket_with(family, SocketType::RAW, flags, Some(netlink::XFRM))
        })?;
        let socket = socket.context("failed to open an XFRM netlink socket")?;
        Ok(Self(File::from(socket)))
    }

    pub fn count(&self) -> Result<u32> {
        let mut request = [0; HEAD_LEN];
        request[..4].copy_from_slice(&(HEAD_LEN as u32).to_ne_bytes());
        request[4..6].copy_from_slice(&XFRM_MSG_GETSADINFO.to_ne_bytes());
        request[6..8].copy_from_slice(&(libc::NLM_F_REQUEST as u16).to_ne_bytes());
        let mut socket = &self.0;
        socket.write_all(&request)?;
        // The kernel queues its response during the write, so the read does not block.
        let mut response = [0; 256];
        let len = socket.read(&mut response)?;
        let attribute = &response[HEAD_LEN..];
        ensure!(
            len >= HEAD_LEN + 8
                && response[4..6] == XFRM_MSG_NEWSADINFO.to_ne_bytes()
                && attribute[2..4] == XFRMA_SAD_CNT.to_ne_bytes(),
            "unexpected response to XFRM_MSG_GETSADINFO: {:02x?}",
            &response[..len]
        );
        Ok(bytemuck::pod_read_unaligned(&attribute[4..8]))
    }
}
