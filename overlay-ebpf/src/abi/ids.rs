//! Newtypes for the identifiers of the data plane, such as VNIs, node indices and SPIs, with
//! constructors that check the valid range.

use core::fmt;

/// A number is outside the valid range of an identifier type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IdError {
    /// The VNI is below 4096. That range is left to other software, and the overlay treats VNI 0 as
    /// invalid.
    VniReserved(u32),
    /// The VNI does not fit in 24 bits (RFC 7348 section 5).
    VniTooLarge(u32),
    /// The node index is 0, which means "no node", or does not fit in 20 bits.
    PeerIndexRange(u32),
    /// The SA lane number is not below [`Lane::COUNT`].
    LaneRange(u32),
    /// The SPI is in the reserved range 0 to 255 (RFC 4303 section 2.1).
    SpiReserved(u32),
}

impl fmt::Display for IdError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::VniReserved(vni) => {
                write!(f, "VNI {vni} is reserved: use {} to {}", Vni::MIN, Vni::MAX)
            }
            Self::VniTooLarge(vni) => write!(
                f,
                "VNI {vni} does not fit in 24 bits: use {} to {}",
                Vni::MIN,
                Vni::MAX
            ),
            Self::PeerIndexRange(index) => {
                write!(
                    f,
                    "node index {index} is not between 1 and {}",
                    PeerIndex::MAX
                )
            }
            Self::LaneRange(lane) => {
                write!(f, "lane {lane} is not between 0 and {}", Lane::COUNT - 1)
            }
            Self::SpiReserved(spi) => {
                write!(f, "SPI {spi:#010x} is in the reserved range 0 to 255")
            }
        }
    }
}

impl core::error::Error for IdError {}

/// VXLAN network identifier, 4096 to 2^24−1 (RFC 7348 section 5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(try_from = "u32", into = "u32"))]
pub struct Vni(u32);

impl Vni {
    pub const MIN: u32 = 4096;
    pub const MAX: u32 = (1 << 24) - 1;

    /// VNI of the unencrypted network in which nodes probe the data path. Both probe VNIs are below
    /// [`Self::MIN`], so they cannot collide with a user's network.
    pub const PLAIN_PROBES: Self = Self(4094);
    pub const ENCRYPTED_PROBES: Self = Self(4095);

    pub const fn new(vni: u32) -> Result<Self, IdError> {
        if vni > Self::MAX {
            Err(IdError::VniTooLarge(vni))
        } else if vni < Self::MIN {
            Err(IdError::VniReserved(vni))
        } else {
            Ok(Self(vni))
        }
    }

    pub const fn get(self) -> u32 {
        self.0
    }
}

impl fmt::Display for Vni {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A node's 20-bit index in the cluster. An index is assigned once and never reused, and 0 is not a
/// valid index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(try_from = "u32", into = "u32"))]
pub struct PeerIndex(u32);

impl PeerIndex {
    pub const MAX: u32 = (1 << 20) - 1;

    pub const fn new(index: u32) -> Result<Self, IdError> {
        if index == 0 || index > Self::MAX {
            Err(IdError::PeerIndexRange(index))
        } else {
            Ok(Self(index))
        }
    }

    pub const fn get(self) -> u32 {
        self.0
    }
}

impl fmt::Display for PeerIndex {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The number of a key epoch. Each epoch has one pair of cluster secrets, from which its SAs are
/// derived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Epoch(u32);

impl Epoch {
    pub const fn new(epoch: u32) -> Self {
        Self(epoch)
    }

    pub const fn get(self) -> u32 {
        self.0
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A key slot, which identifies one set of IPsec SAs from a sending node to a receiving node. Slot
/// numbers advance modulo 256.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Slot(u8);

impl Slot {
    pub const fn new(slot: u8) -> Self {
        Self(slot)
    }

    pub const fn get(self) -> u8 {
        self.0
    }
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// An SA lane, which identifies one of the parallel IPsec SAs in a key slot. The hash of the inner
/// flow selects the lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(try_from = "u8", into = "u8"))]
pub struct Lane(u8);

impl Lane {
    /// Maximum number of SA lanes per key slot, because the lane occupies four bits of the SPI.
    pub const COUNT: u32 = 16;

    pub const fn new(lane: u8) -> Result<Self, IdError> {
        if lane as u32 >= Self::COUNT {
            Err(IdError::LaneRange(lane as u32))
        } else {
            Ok(Self(lane))
        }
    }

    pub const fn get(self) -> u8 {
        self.0
    }

    /// Returns whether this SA lane is reserved for non-TCP traffic. See
    /// [`flow::lane`](crate::packet::flow::lane).
    pub const fn carries_datagrams(self) -> bool {
        self.0 & crate::packet::flow::DATAGRAM_LANE_BIT != 0
    }
}

impl fmt::Display for Lane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Security parameters index (RFC 4303 section 2.1). Its layout is `sender index (20 bits) | key
/// slot (8 bits) | SA lane (4 bits)`, so the SPIs of two senders never collide.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(try_from = "u32", into = "u32"))]
pub struct Spi(u32);

impl Spi {
    /// Builds the SPI with which `sender` transmits in a key slot and SA lane. The result is never
    /// a reserved SPI, because `sender` is at least 1.
    pub const fn of(sender: PeerIndex, slot: Slot, lane: Lane) -> Self {
        Self(sender.0 << 12 | (slot.0 as u32) << 4 | lane.0 as u32)
    }

    /// Wraps an SPI from a packet or from the kernel, in host byte order. Fails for the reserved
    /// values below 256.
    pub const fn new(spi: u32) -> Result<Self, IdError> {
        if spi < 256 {
            Err(IdError::SpiReserved(spi))
        } else {
            Ok(Self(spi))
        }
    }

    pub const fn get(self) -> u32 {
        self.0
    }

    /// Returns the index of the sending node, assuming that the SPI has the overlay's layout.
    pub const fn sender(self) -> Result<PeerIndex, IdError> {
        PeerIndex::new(self.0 >> 12)
    }

    pub const fn slot(self) -> Slot {
        Slot((self.0 >> 4) as u8)
    }

    pub const fn lane(self) -> Lane {
        Lane((self.0 & 0xf) as u8)
    }
}

impl fmt::Display for Spi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#010x}", self.0)
    }
}

/// An Ethernet address in transmission order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MacAddr(pub [u8; 6]);

impl MacAddr {
    /// Derives an endpoint's default MAC address as Docker does: `02:42:` followed by the four
    /// bytes of its IPv4 address.
    pub const fn from_ipv4(ip: [u8; 4]) -> Self {
        Self([0x02, 0x42, ip[0], ip[1], ip[2], ip[3]])
    }

    /// Returns whether the IEEE 802 group bit is set, which includes the broadcast address.
    pub const fn is_multicast(self) -> bool {
        self.0[0] & 1 != 0
    }

    /// Returns whether an endpoint may use this address. It must be unicast, nonzero and different
    /// from the MAC address of services.
    pub fn is_for_endpoints(self) -> bool {
        !self.is_multicast() && ![[0; 6], super::SERVICE_MAC].contains(&self.0)
    }

    /// Returns the modified EUI-64 interface identifier for this MAC address (RFC 4291 appendix A).
    pub const fn eui64(self) -> [u8; 8] {
        let m = self.0;
        [m[0] ^ 2, m[1], m[2], 0xff, 0xfe, m[3], m[4], m[5]]
    }
}

impl fmt::Display for MacAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let m = self.0;
        write!(
            f,
            "{:02x}:{:02x}:{:02x}:{:02x}:{:02x}:{:02x}",
            m[0], m[1], m[2], m[3], m[4], m[5]
        )
    }
}

impl fmt::Debug for MacAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Converts an IPv4 address to the IPv4-mapped form `::ffff:a.b.c.d` that the BPF maps use.
pub const fn mapped(ip: [u8; 4]) -> [u8; 16] {
    [
        0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, ip[0], ip[1], ip[2], ip[3],
    ]
}

/// Returns whether a 16-byte address is an IPv4-mapped address.
pub const fn is_mapped(address: &[u8; 16]) -> bool {
    let mut i = 0;
    while i < 10 {
        if address[i] != 0 {
            return false;
        }
        i += 1;
    }
    address[10] == 0xff && address[11] == 0xff
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vni_rejects_reserved_and_oversized_numbers() {
        assert_eq!(Vni::new(0), Err(IdError::VniReserved(0)));
        assert_eq!(Vni::new(4095), Err(IdError::VniReserved(4095)));
        assert_eq!(Vni::new(1 << 24), Err(IdError::VniTooLarge(1 << 24)));
        assert_eq!(Vni::new(4096).unwrap().get(), 4096);
    }

    #[test]
    fn spi_encodes_sender_slot_and_lane() {
        let spi = Spi::of(
            PeerIndex::new(PeerIndex::MAX).unwrap(),
            Slot::new(255),
            Lane::new(15).unwrap(),
        );
        assert_eq!(spi.get(), u32::MAX);
        let spi = Spi::of(
            PeerIndex::new(3).unwrap(),
            Slot::new(7),
            Lane::new(2).unwrap(),
        );
        assert_eq!(
            (
                spi.sender().unwrap().get(),
                spi.slot().get(),
                spi.lane().get()
            ),
            (3, 7, 2)
        );
        assert!(Spi::new(spi.get()).is_ok());
    }

    #[test]
    fn default_mac_carries_the_ipv4_address() {
        extern crate std;
        use std::string::ToString as _;
        assert_eq!(
            MacAddr::from_ipv4([10, 0, 9, 2]).to_string(),
            "02:42:0a:00:09:02"
        );
    }

    #[test]
    fn mac_address_parses_common_notations() {
        let mac = MacAddr([2, 0x42, 0x0a, 0, 9, 0xfe]);
        for text in [
            "02:42:0a:00:09:fe",
            "02:42:0A:00:09:FE",
            "02-42-0a-00-09-fe",
            "0242.0a00.09Fe",
            " 02:42:0a:00:09:fe ",
        ] {
            assert_eq!(text.parse(), Ok(mac), "{text}");
        }
        for text in [
            "",
            "02:42:0a:00:09",
            "02:42:0a:00:09:fe:00",
            "02:42:0a:00:09-fe",
            "0242.0a00",
            "0242.0a00.09fe.00",
            "0242:0a00:09fe",
            "02.42.0a.00.09.fe",
            "+2:42:0a:00:09:fe",
            "2:42:a:0:9:fe",
            "02420a0009fe",
            "02:42:0a:00:09:é",
        ] {
            assert_eq!(text.parse::<MacAddr>(), Err(ParseMacAddrError), "{text}");
        }
    }
}

/// The error returned when a string is not a valid MAC address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ParseMacAddrError;

#[deprecated(since = "0.5.0", note = "use `ParseMacAddrError`")]
pub type NoMacAddr = ParseMacAddrError;

/// Deprecated value alias for [`ParseMacAddrError`]. A type alias alone does not cover uses of the
/// unit struct as a value or pattern.
#[deprecated(since = "0.5.0", note = "use `ParseMacAddrError`")]
#[allow(non_upper_case_globals)]
pub const NoMacAddr: ParseMacAddrError = ParseMacAddrError;

impl fmt::Display for ParseMacAddrError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("not a valid MAC address: write six bytes, such as 02:42:0a:00:00:01")
    }
}

impl core::error::Error for ParseMacAddrError {}

/// Accepts the notations of Linux (`02:42:0a:00:00:01`), Windows (`02-42-0A-00-00-01`) and network
/// switches (`0242.0a00.0001`).
impl core::str::FromStr for MacAddr {
    type Err = ParseMacAddrError;

    fn from_str(text: &str) -> Result<Self, ParseMacAddrError> {
        let text = text.trim();
        let (separator, digits) = match text {
            _ if text.contains('.') => ('.', 4),
            _ if text.contains('-') => ('-', 2),
            _ => (':', 2),
        };
        let mut bytes = [0; 6];
        let mut parts = text.split(separator);
        for group in bytes.chunks_exact_mut(digits / 2) {
            let part = parts.next().ok_or(ParseMacAddrError)?;
            if part.len() != digits || !part.bytes().all(|digit| digit.is_ascii_hexdigit()) {
                return Err(ParseMacAddrError);
            }
            let number = u16::from_str_radix(part, 16).map_err(|_| ParseMacAddrError)?;
            group.copy_from_slice(&number.to_be_bytes()[2 - digits / 2..]);
        }
        match parts.next() {
            None => Ok(Self(bytes)),
            Some(_) => Err(ParseMacAddrError),
        }
    }
}

/// Serde support for the identifiers. Deserialization applies the same checks as the constructors.
#[cfg(feature = "serde")]
mod serialized {
    use core::fmt;

    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    use super::{IdError, Lane, MacAddr, ParseMacAddrError, PeerIndex, Spi, Vni};

    macro_rules! checked {
        ($($id:ident: $number:ty),+) => {$(
            impl TryFrom<$number> for $id {
                type Error = IdError;

                fn try_from(number: $number) -> Result<Self, IdError> {
                    Self::new(number)
                }
            }

            impl From<$id> for $number {
                fn from(id: $id) -> Self {
                    id.get()
                }
            }
        )+};
    }

    checked!(Vni: u32, PeerIndex: u32, Lane: u8, Spi: u32);

    /// Serializes as a string in human-readable formats, and as six bytes in binary formats.
    impl Serialize for MacAddr {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            if serializer.is_human_readable() {
                serializer.collect_str(self)
            } else {
                self.0.serialize(serializer)
            }
        }
    }

    impl<'de> Deserialize<'de> for MacAddr {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            if deserializer.is_human_readable() {
                deserializer.deserialize_str(MacAddrVisitor)
            } else {
                <[u8; 6]>::deserialize(deserializer).map(MacAddr)
            }
        }
    }

    struct MacAddrVisitor;

    impl de::Visitor<'_> for MacAddrVisitor {
        type Value = MacAddr;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a MAC address as six pairs of hexadecimal digits between colons")
        }

        fn visit_str<E: de::Error>(self, text: &str) -> Result<MacAddr, E> {
            text.parse()
                .map_err(|error: ParseMacAddrError| E::custom(error))
        }
    }
}
