//! Subscribes to the kernel's change notifications from rtnetlink and XFRM. The firewall follows
//! nftables itself, because most changes there are irrelevant.
//!
//! A notification only triggers an observation of the kernel, which also covers any lost
//! notifications. Reading the message header is therefore sufficient. This also keeps the SA keys
//! in XFRM notifications out of this process.
//!
//! Neighbour notifications are the exception. They are very frequent, so the kernel filters out all
//! but the deletions, and only the deletion of one of the agent's entries is reported.

use std::{fmt, io, os::fd::AsFd as _};

use libc::{NETLINK_ROUTE, NETLINK_XFRM};
use netlink_sys::{AsyncSocket as _, AsyncSocketExt as _, TokioSocket};
use overlay_dataplane::endpoint_name::ENDPOINT_PREFIX;

use super::{
    netlink_filter::{self, HeaderField},
    xfrm::XfrmError,
};
use crate::devices::neighbours;

/// Size of `struct nlmsghdr` in bytes (include/uapi/linux/netlink.h).
const HEADER_LEN: usize = 16;
/// `RTM_NEWNEIGH` and `RTM_DELNEIGH` (include/uapi/linux/rtnetlink.h).
const NEIGHBOUR_MESSAGES: [u16; 2] = [28, 29];
/// A buffer size in bytes that fits any neighbour message.
const NEIGHBOUR_LEN: usize = 512;
/// Size of the socket's receive buffer in bytes. A larger burst is reported as
/// [`ChangeSource::Overrun`], which also triggers an observation.
const RECEIVE_BUFFER_SIZE: usize = 1 << 20;

/// The rtnetlink multicast groups to join (`RTNLGRP_*`, include/uapi/linux/rtnetlink.h).
pub(super) const ROUTE_GROUPS: [(u32, &str); 11] = [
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

/// The XFRM multicast groups to join (`XFRMNLGRP_*`, include/uapi/linux/xfrm.h).
const XFRM_GROUPS: [(u32, &str); 4] = [(1, "ACQUIRE"), (2, "EXPIRE"), (3, "SA"), (4, "POLICY")];

/// The kernel subsystem that reported a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeSource {
    /// A link, address, route, rule or neighbour changed.
    Route,
    /// An endpoint's device, a TC filter or a netconf setting changed.
    Device,
    Xfrm,
    /// The receive buffer overflowed, so notifications were lost.
    Overrun,
}

impl fmt::Display for ChangeSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Route | Self::Device => "rtnetlink",
            Self::Xfrm => "XFRM",
            Self::Overrun => "netlink buffer overrun",
        })
    }
}

#[derive(Debug, thiserror::Error)]
pub enum MonitorError {
    #[error(transparent)]
    Xfrm(XfrmError),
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

/// Receives change notifications from the network namespace in which it was opened.
pub struct NetlinkMonitor {
    route: GroupListener<NEIGHBOUR_LEN>,
    xfrm: GroupListener<HEADER_LEN>,
}

impl NetlinkMonitor {
    /// Joins the multicast groups. All later changes are reported by [`Self::changed`].
    pub fn open() -> Result<Self, MonitorError> {
        let route = GroupListener::open("rtnetlink", NETLINK_ROUTE, &ROUTE_GROUPS)?;
        route.drop_messages(HeaderField::Type(libc::RTM_NEWNEIGH));
        Ok(Self {
            route,
            xfrm: GroupListener::open("XFRM", NETLINK_XFRM, &XFRM_GROUPS)?,
        })
    }

    /// Ignores the XFRM changes that the socket with this netlink port ID requests from now on.
    pub fn ignore_xfrm_requests_from(&self, port: u32) {
        self.xfrm.drop_messages(HeaderField::Port(port));
    }

    /// Waits for the next notification. Cancel-safe.
    pub async fn changed(&mut self) -> Result<ChangeSource, MonitorError> {
        let Self { route, xfrm } = self;
        let (notification, origin) = tokio::select! {
            notification = route.receive() => (notification?, ChangeSource::Route),
            notification = xfrm.receive() => (notification?, ChangeSource::Xfrm),
        };
        Ok(match notification {
            Notification::Message(kind) => {
                tracing::trace!(%origin, kind, "received a netlink notification");
                origin
            }
            Notification::Device => ChangeSource::Device,
            Notification::Overrun => ChangeSource::Overrun,
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Notification {
    /// A message with this `nlmsg_type` was received.
    Message(u16),
    Device,
    Overrun,
}

/// A netlink multicast socket that reads only the first `ROOM` bytes of each message.
struct GroupListener<const ROOM: usize> {
    family: &'static str,
    socket: TokioSocket,
}

impl<const ROOM: usize> GroupListener<ROOM> {
    fn open(
        family: &'static str,
        protocol: i32,
        groups: &[(u32, &'static str)],
    ) -> Result<Self, MonitorError> {
        let open = |error| match protocol {
            NETLINK_XFRM => MonitorError::Xfrm(XfrmError::Open(error)),
            _ => MonitorError::Open { family, error },
        };
        let socket = TokioSocket::new(protocol).map_err(open)?;
        socket.socket_ref().bind_auto().map_err(open)?;
        // Failure is harmless: with a smaller buffer, bursts are reported as overruns.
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

    /// Makes the kernel discard the matching messages. Failure only causes unnecessary work.
    fn drop_messages(&self, field: HeaderField) {
        if let Err(error) = netlink_filter::drop_matching(self.socket.socket_ref().as_fd(), field) {
            tracing::debug!(%error, family = self.family, "failed to filter netlink notifications");
        }
    }

    async fn receive(&mut self) -> Result<Notification, MonitorError> {
        loop {
            let mut message = [0; ROOM];
            // The kernel truncates messages that do not fit into the buffer.
            match self.socket.recv(&mut message).await {
                Ok(read) => {
                    let kind = u16::from_ne_bytes([message[4], message[5]]);
                    if ROOM < NEIGHBOUR_LEN {
                        return Ok(Notification::Message(kind));
                    } else if concerns_only_a_device(kind, &message[..read]) {
                        return Ok(Notification::Device);
                    } else if !NEIGHBOUR_MESSAGES.contains(&kind)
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

/// Whether an rtnetlink notification concerns an endpoint's device, traffic control or a netconf
/// setting. The routes to the peers depend on none of these.
fn concerns_only_a_device(kind: u16, message: &[u8]) -> bool {
    /// The kernel puts `IFLA_IFNAME` first, after `struct ifinfomsg` (`rtnl_fill_ifinfo`).
    const NAME_OFFSET: usize = HEADER_LEN + 16 + 4;
    /// `RTM_NEWNETCONF` and `RTM_DELNETCONF`.
    const NETCONF_MESSAGES: [u16; 2] = [80, 81];
    match kind {
        libc::RTM_NEWLINK | libc::RTM_DELLINK => (message.get(NAME_OFFSET..))
            .is_some_and(|name| name.starts_with(ENDPOINT_PREFIX.as_bytes())),
        libc::RTM_NEWQDISC..=libc::RTM_DELTFILTER => true,
        _ => NETCONF_MESSAGES.contains(&kind),
    }
}
