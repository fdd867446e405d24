//! The rtnetlink requests needed to attach BPF programs: managing TC filters at fixed handles, and
//! querying a device's XDP programs. Requests are synchronous and act on the network namespace of
//! the calling thread.
//!
//! Requests are built with `rtnetlink`'s message types. In replies, only the header and the
//! attributes in use are decoded, because `rtnetlink`'s parser rejects a whole message if it cannot
//! decode one attribute. Examples are an option of another program's filter, a structure that a
//! newer kernel has extended, and a device name that is not UTF-8.

use std::{
    io,
    os::fd::{AsRawFd as _, BorrowedFd},
};

use libc::{
    IFLA_IFNAME, IFLA_XDP, NETLINK_ROUTE, RTM_NEWLINK, RTM_NEWQDISC, RTM_NEWTFILTER, TCA_KIND,
    TCA_OPTIONS,
};
use netlink_sys::{Socket, SocketAddr};
use overlay_primitives::ownership::Owned;
use rtnetlink::{
    packet_core::{
        Emitable as _, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REQUEST,
        NetlinkMessage, NlaBuffer, NlasIterator, Parseable as _,
    },
    packet_route::{
        RouteNetlinkMessage,
        link::{LinkAttribute, LinkExtMask, LinkHeader, LinkMessage, LinkXdp},
        tc::{
            TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcHandle, TcHeader, TcMessage,
            TcOption,
        },
    },
};

use super::hook::{Hook, XdpMode};
pub use overlay_syscalls::netlink::response::NetlinkError;
use overlay_syscalls::netlink::response::{Next, Response};

const ETH_P_ALL: u16 = libc::ETH_P_ALL as u16;
/// Size of `struct ifinfomsg` in bytes.
const LINK_HEADER_LEN: usize = 16;
/// Size of `struct tcmsg` in bytes.
const TC_HEADER_LEN: usize = 20;

const CLSACT_KIND: &str = "clsact";
/// The handle `ffff:`, which both the clsact and the ingress qdisc use.
const CLSACT_HANDLE: TcHandle = TcHandle::new(u16::MAX, 0);

/// A network device in the current namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Device {
    pub(super) ifindex: u32,
    pub(super) name: String,
    /// The mode and program ID of each attached XDP program.
    pub(super) xdp: Vec<(XdpMode, u32)>,
}

/// A BPF filter of a clsact qdisc.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Filter {
    pub(super) priority: u16,
    pub(super) handle: u32,
    pub(super) program: u32,
}

/// A synchronous rtnetlink socket.
pub(super) struct Netlink {
    socket: Socket,
    sequence: u32,
}

impl Netlink {
    pub(super) fn open() -> Result<Self, NetlinkError> {
        let socket = Socket::new(NETLINK_ROUTE)?;
        socket.bind_auto()?;
        socket.connect(&SocketAddr::new(0, 0))?;
        // Include the kernel's error message in error replies, and omit the echoed request.
        socket.set_ext_ack(true)?;
        socket.set_cap_ack(true)?;
        Ok(Self {
            socket,
            sequence: 0,
        })
    }

    /// Lists all devices with their XDP programs.
    pub(super) fn devices(&mut self) -> Result<Vec<Device>, NetlinkError> {
        self.dump(&link_request(0))?
            .iter()
            .filter(|(kind, _)| *kind == RTM_NEWLINK)
            .map(|(_, payload)| parse_device(payload))
            .collect()
    }

    /// Returns the device with this ifindex, or `None` if it does not exist.
    pub(super) fn device(&mut self, ifindex: u32) -> Result<Option<Device>, NetlinkError> {
        let replies = match self.request(link_request(ifindex), NLM_F_ACK) {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => return Ok(None),
            replies => replies?,
        };
        replies
            .iter()
            .find(|(kind, _)| *kind == RTM_NEWLINK)
            .map(|(_, payload)| parse_device(payload))
            .transpose()
    }

    /// Adds the clsact qdisc to a device. Succeeds if the device already has it.
    pub(super) fn add_clsact(&mut self, ifindex: u32) -> Result<(), NetlinkError> {
        let mut qdisc = TcMessage::with_index(ifindex as i32);
        qdisc.header.handle = CLSACT_HANDLE;
        qdisc.header.parent = TcHandle::CLSACT;
        qdisc.attributes = vec![TcAttribute::Kind(CLSACT_KIND.to_owned())];
        let request = RouteNetlinkMessage::NewQdisc(qdisc);
        match self.request(request, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL) {
            // `EEXIST` may also mean that the device has the older `ingress` qdisc, which uses the
            // same handle but has no egress hook.
            Err(error)
                if error.raw_os_error() == Some(libc::EEXIST)
                    && self.clsact_devices()?.contains(&ifindex) =>
            {
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Returns the ifindexes of the devices that have a clsact qdisc.
    pub(super) fn clsact_devices(&mut self) -> Result<Vec<u32>, NetlinkError> {
        let qdiscs = self.qdiscs()?.into_iter();
        let clsact =
            qdiscs.filter(|(header, kind)| header.handle == CLSACT_HANDLE && kind == CLSACT_KIND);
        Ok(clsact
            .map(|(header, _)| header.index.unsigned_abs())
            .collect())
    }

    /// Lists the qdiscs of all devices, each with its kind.
    pub(super) fn qdiscs(&mut self) -> Result<Vec<(TcHeader, String)>, NetlinkError> {
        let replies = self.dump(&RouteNetlinkMessage::GetQdisc(TcMessage::default()))?;
        let mut qdiscs = Vec::new();
        for (_, payload) in replies.iter().filter(|(kind, _)| *kind == RTM_NEWQDISC) {
            let (header, attributes) = split_tc(payload)?;
            let kind = find_attribute(attributes, TCA_KIND).map(|it| parse_c_string(it.value()));
            qdiscs.push((header, kind.unwrap_or_default()));
        }
        Ok(qdiscs)
    }

    /// Installs a BPF filter at this priority and handle, atomically replacing any existing filter.
    pub(super) fn set_filter(
        &mut self,
        ifindex: u32,
        hook: Hook,
        priority: u16,
        handle: u32,
        program: BorrowedFd<'_>,
        name: &str,
    ) -> Result<(), NetlinkError> {
        let options = [
            TcFilterBpfOption::ProgFd(program.as_raw_fd().unsigned_abs()),
            TcFilterBpfOption::ProgName(name.to_owned()),
            TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
        ];
        let mut filter = filter_message(ifindex, hook, priority, handle);
        filter.attributes = vec![
            TcAttribute::Kind(TcFilterBpf::KIND.to_owned()),
            TcAttribute::Options(options.map(TcOption::Bpf).into()),
        ];
        self.request(
            RouteNetlinkMessage::NewFilter(filter),
            NLM_F_ACK | NLM_F_CREATE,
        )
        .map(drop)
    }

    /// Deletes a filter. Succeeds if the filter does not exist.
    pub(super) fn delete_filter(
        &mut self,
        ifindex: u32,
        hook: Hook,
        filter: &Owned<Filter>,
    ) -> Result<(), NetlinkError> {
        let request = filter_message(ifindex, hook, filter.priority, filter.handle);
        match self.request(RouteNetlinkMessage::DelFilter(request), NLM_F_ACK) {
            // The filter, priority, qdisc or device does not exist. The kernel returns `EINVAL` for
            // a device without the qdisc.
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::ENOENT | libc::EINVAL | libc::ENODEV)
                ) =>
            {
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Lists the BPF filters on the ingress or egress hook of a device's clsact qdisc.
    pub(super) fn filters(
        &mut self,
        ifindex: u32,
        hook: Hook,
    ) -> Result<Vec<Filter>, NetlinkError> {
        let mut request = TcMessage::with_index(ifindex as i32);
        request.header.parent = parent(hook);
        let mut filters = Vec::new();
        for (kind, payload) in self.dump(&RouteNetlinkMessage::GetFilter(request))? {
            if kind == RTM_NEWTFILTER {
                filters.extend(bpf_filter(&payload)?);
            }
        }
        Ok(filters)
    }

    /// Runs a dump, retrying if a concurrent change interrupts it (`NLM_F_DUMP_INTR`).
    fn dump(&mut self, request: &RouteNetlinkMessage) -> Result<Vec<(u16, Vec<u8>)>, NetlinkError> {
        const ATTEMPTS: usize = 10;
        for _ in 1..ATTEMPTS {
            match self.request(request.clone(), NLM_F_DUMP) {
                Err(error) if error.raw_os_error() == Some(libc::EINTR) => {}
                result => return result,
            }
        }
        self.request(request.clone(), NLM_F_DUMP)
    }

    /// Sends a request and returns the type and payload of each reply up to the final ACK or
    /// `NLMSG_DONE`.
    fn request(
        &mut self,
        request: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<Vec<(u16, Vec<u8>)>, NetlinkError> {
        self.sequence += 1;
        let mut request = NetlinkMessage::from(request);
        request.header.flags = NLM_F_REQUEST | flags;
        request.header.sequence_number = self.sequence;
        let mut bytes = Vec::new();
        request.emit(&mut bytes).map_err(io::Error::other)?;
        self.socket.send(&bytes, 0)?;
        let mut replies = Vec::new();
        let mut response = Response::new(self.sequence);
        while !response.is_complete {
            response.read(&self.socket.recv_from_full()?.0, |reply| {
                replies.push((reply.kind, reply.body.to_vec()));
                Ok::<_, NetlinkError>(Next::Message)
            })?;
        }
        match response.is_interrupted {
            true => Err(io::Error::from_raw_os_error(libc::EINTR).into()),
            false => Ok(replies),
        }
    }
}

const fn parent(hook: Hook) -> TcHandle {
    let minor = match hook {
        Hook::TcEgress => TcHandle::MIN_EGRESS,
        Hook::TcIngress | Hook::Netkit | Hook::Xdp(_) => TcHandle::MIN_INGRESS,
    };
    TcHandle::new(CLSACT_HANDLE.major, minor)
}

fn filter_message(ifindex: u32, hook: Hook, priority: u16, handle: u32) -> TcMessage {
    let mut filter = TcMessage::with_index(ifindex as i32);
    filter.header.handle = handle.into();
    filter.header.parent = parent(hook);
    filter.header.info = u32::from(priority) << 16 | u32::from(ETH_P_ALL.to_be());
    filter
}

/// Builds a request for a device without its statistics. A dump passes 0 as `ifindex`.
fn link_request(ifindex: u32) -> RouteNetlinkMessage {
    let mut link = LinkMessage::default();
    link.header.index = ifindex;
    link.attributes = vec![LinkAttribute::ExtMask(LinkExtMask::SkipStats)];
    RouteNetlinkMessage::GetLink(link)
}

fn parse_device(payload: &[u8]) -> Result<Device, NetlinkError> {
    let header = LinkHeader::parse(payload).map_err(|_| NetlinkError::truncated())?;
    let attributes = &payload[LINK_HEADER_LEN..];
    let name = find_attribute(attributes, IFLA_IFNAME).map(|name| parse_c_string(name.value()));
    let xdp = find_attribute(attributes, IFLA_XDP).map(|xdp| {
        let programs = iter_attributes(xdp.value()).filter_map(|nla| match LinkXdp::parse(&nla) {
            Ok(LinkXdp::DrvProgId(id)) => Some((XdpMode::Native, id)),
            Ok(LinkXdp::SkbProgId(id)) => Some((XdpMode::Generic, id)),
            _ => None,
        });
        programs.collect()
    });
    Ok(Device {
        ifindex: header.index,
        name: name.unwrap_or_default(),
        xdp: xdp.unwrap_or_default(),
    })
}

/// Decodes an RTM_NEWTFILTER message. Returns `None` unless the filter runs an eBPF program.
fn bpf_filter(payload: &[u8]) -> Result<Option<Filter>, NetlinkError> {
    let (header, attributes) = split_tc(payload)?;
    // Each kind of filter numbers its options differently.
    let options =
        find_attribute(attributes, TCA_OPTIONS).filter(|_| has_kind(attributes, TcFilterBpf::KIND));
    let program = options.and_then(|options| {
        iter_attributes(options.value()).find_map(|nla| match TcFilterBpfOption::parse(&nla) {
            Ok(TcFilterBpfOption::ProgId(id)) => Some(id),
            _ => None,
        })
    });
    Ok(program.map(|program| Filter {
        priority: (header.info >> 16) as u16,
        handle: header.handle.into(),
        program,
    }))
}

/// Splits a qdisc or filter message into its header and its encoded attributes.
fn split_tc(payload: &[u8]) -> Result<(TcHeader, &[u8]), NetlinkError> {
    let header = TcHeader::parse(payload).map_err(|_| NetlinkError::truncated())?;
    Ok((header, &payload[TC_HEADER_LEN..]))
}

/// Returns whether the attributes belong to a qdisc or filter of this kind.
fn has_kind(attributes: &[u8], kind: &str) -> bool {
    find_attribute(attributes, TCA_KIND).is_some_and(|name| parse_c_string(name.value()) == kind)
}

/// Iterates over encoded attributes. Yields none if their lengths are inconsistent.
fn iter_attributes(bytes: &[u8]) -> impl Iterator<Item = NlaBuffer<'_>> {
    NlasIterator::new(bytes).into_iter().flatten()
}

fn find_attribute(bytes: &[u8], kind: u16) -> Option<NlaBuffer<'_>> {
    iter_attributes(bytes).find(|nla| nla.kind_bare() == kind)
}

fn parse_c_string(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0);
    String::from_utf8_lossy(&bytes[..end.unwrap_or(bytes.len())]).into_owned()
}

#[cfg(test)]
mod tests {
    use rtnetlink::packet_core::{DefaultNla, Emitable};

    use super::*;

    fn encode(value: &impl Emitable) -> Vec<u8> {
        let mut bytes = Vec::new();
        value.emit(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn only_tc_filters_of_kind_bpf_are_listed() {
        let decode = |kind: &str| {
            let mut filter = filter_message(1, Hook::TcIngress, 2, 3);
            filter.attributes = vec![
                TcAttribute::Kind(kind.to_owned()),
                TcAttribute::Options(vec![TcOption::Bpf(TcFilterBpfOption::ProgId(4))]),
            ];
            bpf_filter(&encode(&filter)).unwrap()
        };
        let expected = Filter {
            priority: 2,
            handle: 3,
            program: 4,
        };
        assert_eq!(decode("bpf"), Some(expected));
        // In a flower filter, the attribute number of `TCA_BPF_ID` denotes an IPv4 source mask.
        assert_eq!(decode("flower"), None);
    }

    #[test]
    fn undecodable_attributes_do_not_hide_a_device() {
        let mut link = LinkMessage::default();
        link.header.index = 7;
        link.attributes = vec![
            LinkAttribute::Other(DefaultNla::new(libc::IFLA_MTU, vec![0])),
            LinkAttribute::Other(DefaultNla::new(IFLA_IFNAME, b"eth\xff\0".to_vec())),
            LinkAttribute::Xdp(vec![LinkXdp::ProgId(5), LinkXdp::DrvProgId(5)]),
        ];
        let expected = Device {
            ifindex: 7,
            name: "eth\u{fffd}".to_owned(),
            xdp: vec![(XdpMode::Native, 5)],
        };
        assert_eq!(parse_device(&encode(&link)).unwrap(), expected);
    }

    #[test]
    fn loopback_is_among_the_devices() {
        let mut netlink = Netlink::open().unwrap();
        let loopback = netlink.device(1).unwrap().unwrap();
        assert_eq!(loopback.name, "lo");
        assert!(netlink.devices().unwrap().contains(&loopback));
        assert_eq!(netlink.device(i32::MAX as u32).unwrap(), None);
    }
}
