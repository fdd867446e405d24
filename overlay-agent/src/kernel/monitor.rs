//! Word from the kernel that something has changed.
//!
//! The multicast groups of rtnetlink, XFRM and nftables tell *that* something happened; what it was
//! is found by observing everything, which also finds what a lost message would have told. Hence
//! only the header of a message is read: the rest of an XFRM message holds the key of its SA, and
//! never enters this process. Of neighbours the kernel tells more than anything else, so that those
//! messages are read, and only the loss of one of ours counts.

use std::{fmt, io};

use netlink_sys::{
    AsyncSocket as _, AsyncSocketExt as _, TokioSocket,
    protocols::{NETLINK_NETFILTER, NETLINK_ROUTE, NETLINK_XFRM},
};

use super::neighbours;

/// `struct nlmsghdr` (include/uapi/linux/netlink.h).
const HEADER_LEN: usize = 16;
/// `RTM_NEWNEIGH` and `RTM_DELNEIGH` (include/uapi/linux/rtnetlink.h).
const NEIGHBOUR_MESSAGES: [u16; 2] = [28, 29];
/// Room for any of them.
const NEIGHBOUR_LEN: usize = 512;
/// Messages of a burst that the kernel keeps for us, bytes; a longer burst is an
/// [`ChangeSource::Overrun`], which is as good a reason to look.
const RECEIVE_BUFFER_SIZE: libc::c_int = 1 << 20;

/// Groups of rtnetlink (`RTNLGRP_*`, include/uapi/linux/rtnetlink.h).
const ROUTE_GROUPS: [(u32, &str); 11] = [
    (1, "LINK"),
    (3, "NEIGH"),
    (4, "TC"),
    (5, "IPV4_IFADDR"),
    (7, "IPV4_ROUTE"),
    (8, "IPV4_RULE"),
    (9, "IPV6_IFADDR"),
    (11, "IPV6_ROUTE"),
    (19, "IPV6_RULE"),
    (24, "IPV4_NETCONF"),
    (25, "IPV6_NETCONF"),
];

/// Groups of XFRM (`XFRMNLGRP_*`, include/uapi/linux/xfrm.h).
const XFRM_GROUPS: [(u32, &str); 4] = [(1, "ACQUIRE"), (2, "EXPIRE"), (3, "SA"), (4, "POLICY")];

/// Groups of nfnetlink (`NFNLGRP_*`, include/uapi/linux/netfilter/nfnetlink.h).
const NETFILTER_GROUPS: [(u32, &str); 1] = [(7, "NFTABLES")];

/// Which part of the kernel spoke.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeSource {
    /// Links, addresses, routes, rules, TC filters, or the settings that rtnetlink tells of.
    Route,
    Xfrm,
    Nftables,
    /// More happened than the kernel kept for us.
    Overrun,
}

impl fmt::Display for ChangeSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Route => "rtnetlink",
            Self::Xfrm => "XFRM",
            Self::Nftables => "nftables",
            Self::Overrun => "netlink buffer overrun",
        })
    }
}

#[derive(Debug, thiserror::Error)]
pub enum MonitorError {
    #[error("cannot open a {family} netlink socket: {error}")]
    Open {
        family: &'static str,
        error: io::Error,
    },
    #[error(
        "cannot subscribe to the kernel's change notifications ({family} netlink group {group}): \
         {error} (this requires CAP_NET_ADMIN in this network namespace)"
    )]
    Join {
        family: &'static str,
        group: &'static str,
        error: io::Error,
    },
    #[error("cannot read from a {family} netlink socket: {error}")]
    Receive {
        family: &'static str,
        error: io::Error,
    },
}

/// Listens in the network namespace in which it was opened.
pub struct NetlinkMonitor {
    route: GroupListener<NEIGHBOUR_LEN>,
    xfrm: GroupListener<HEADER_LEN>,
    /// `None` where the kernel has no nfnetlink: then there is no nftables either.
    netfilter: Option<GroupListener<HEADER_LEN>>,
}

impl NetlinkMonitor {
    /// Joins all groups. What happens from then on is told.
    pub fn open() -> Result<Self, MonitorError> {
        let netfilter =
            GroupListener::<HEADER_LEN>::open("netfilter", NETLINK_NETFILTER, &NETFILTER_GROUPS);
        let netfilter = match netfilter {
            Ok(listener) => Some(listener),
            Err(error) => {
                tracing::warn!(%error, "cannot monitor nftables; firewall changes are detected only by the periodic \
                     scan");
                None
            }
        };
        Ok(Self {
            route: GroupListener::open("rtnetlink", NETLINK_ROUTE, &ROUTE_GROUPS)?,
            xfrm: GroupListener::open("XFRM", NETLINK_XFRM, &XFRM_GROUPS)?,
            netfilter,
        })
    }

    /// Waits for the next message. Dropping the future loses none.
    pub async fn changed(&mut self) -> Result<ChangeSource, MonitorError> {
        let Self {
            route,
            xfrm,
            netfilter,
        } = self;
        let netfilter = async {
            match netfilter {
                Some(listener) => listener.receive().await,
                None => std::future::pending().await,
            }
        };
        let (notification, origin) = tokio::select! {
            notification = route.receive() => (notification?, ChangeSource::Route),
            notification = xfrm.receive() => (notification?, ChangeSource::Xfrm),
            notification = netfilter => (notification?, ChangeSource::Nftables),
        };
        Ok(match notification {
            Notification::Message(kind) => {
                tracing::trace!(%origin, kind, "heard");
                origin
            }
            Notification::Overrun => ChangeSource::Overrun,
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Notification {
    /// `nlmsg_type`
    Message(u16),
    Overrun,
}

/// Reads `ROOM` bytes of each message.
struct GroupListener<const ROOM: usize> {
    family: &'static str,
    socket: TokioSocket,
}

impl<const ROOM: usize> GroupListener<ROOM> {
    fn open(
        family: &'static str,
        protocol: isize,
        groups: &[(u32, &'static str)],
    ) -> Result<Self, MonitorError> {
        let open = |error| MonitorError::Open { family, error };
        let mut socket = TokioSocket::new(protocol).map_err(open)?;
        socket.socket_mut().bind_auto().map_err(open)?;
        // Without it bursts are told as overruns, which is no loss.
        let _ignored = socket.socket_ref().set_rx_buf_sz(RECEIVE_BUFFER_SIZE);
        for &(number, group) in groups {
            socket
                .socket_ref()
                .add_membership(number)
                .map_err(|error| MonitorError::Join {
                    family,
                    group,
                    error,
                })?;
        }
        Ok(Self { family, socket })
    }

    async fn receive(&mut self) -> Result<Notification, MonitorError> {
        loop {
            let mut message = [0; ROOM];
            let mut free = &mut message[..];
            // The kernel cuts what does not fit off.
            match self.socket.recv(&mut free).await {
                Ok(()) => {
                    let read = ROOM - free.len();
                    let kind = u16::from_ne_bytes([message[4], message[5]]);
                    if !NEIGHBOUR_MESSAGES.contains(&kind)
                        || ROOM < NEIGHBOUR_LEN
                        || neighbours::is_own_entry_deleted(&message[..read])
                    {
                        return Ok(Notification::Message(kind));
                    }
                }
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {
                    return Ok(Notification::Overrun);
                }
                Err(error) => {
                    return Err(MonitorError::Receive {
                        family: self.family,
                        error,
                    });
                }
            }
        }
    }
}
