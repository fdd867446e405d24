//! The header of a datagram that travels through a relay. It follows the UDP header, and precedes ESP
//! or a datagram of the agents.
//!
//! ```text
//! | 20 zero bits | kind (4 bits) | sender (20 bits) | other node (20 bits) |
//! ```
//!
//! No other datagram on the control port starts like this header. The first 20 bits of an SPI are a
//! node index, which is never 0, and a route probe starts with 32 zero bits.

pub const HEADER_LEN: usize = 8;

const INDEX_BITS: u32 = 20;
const INDEX_MASK: u64 = (1 << INDEX_BITS) - 1;

/// A relay header, with the node indexes of the sender and of one other node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayHeader(u64);

impl RelayHeader {
    const FORWARD: u64 = 1;
    const DELIVER: u64 = 2;

    /// Returns the header with which `sender` requests a relay to forward a datagram to `receiver`.
    #[inline(always)]
    pub const fn forward(sender: u32, receiver: u32) -> Self {
        Self::new(Self::FORWARD, sender, receiver)
    }

    /// Returns the header with which `relay` delivers a datagram of `sender`. No relay forwards such
    /// a datagram, so a datagram cannot loop.
    #[inline(always)]
    pub const fn deliver(sender: u32, relay: u32) -> Self {
        Self::new(Self::DELIVER, sender, relay)
    }

    #[inline(always)]
    const fn new(kind: u64, sender: u32, other: u32) -> Self {
        let (sender, other) = (sender as u64 & INDEX_MASK, other as u64 & INDEX_MASK);
        Self((kind << INDEX_BITS | sender) << INDEX_BITS | other)
    }

    /// Returns `None` if `bytes` are the start of another kind of datagram.
    #[inline(always)]
    pub const fn parse(bytes: &[u8; HEADER_LEN]) -> Option<Self> {
        let word = u64::from_be_bytes(*bytes);
        match word >> (2 * INDEX_BITS) {
            Self::FORWARD | Self::DELIVER => Some(Self(word)),
            _ => None,
        }
    }

    #[inline(always)]
    pub const fn to_bytes(self) -> [u8; HEADER_LEN] {
        self.0.to_be_bytes()
    }

    /// Whether a relay has already forwarded the datagram.
    #[inline(always)]
    pub const fn is_delivery(self) -> bool {
        self.0 >> (2 * INDEX_BITS) == Self::DELIVER
    }

    #[inline(always)]
    pub const fn sender(self) -> u32 {
        (self.0 >> INDEX_BITS & INDEX_MASK) as u32
    }

    /// Returns the relay of a delivery, and otherwise the receiver.
    #[inline(always)]
    pub const fn other(self) -> u32 {
        (self.0 & INDEX_MASK) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relay_header_parses_back_and_resembles_no_other_datagram() {
        for (sender, other) in [(1, 0xf_ffff), (0xf_ffff, 1), (0x1234, 0x5_6789)] {
            for (header, is_delivery) in [
                (RelayHeader::forward(sender, other), false),
                (RelayHeader::deliver(sender, other), true),
            ] {
                let parsed = RelayHeader::parse(&header.to_bytes()).unwrap();
                let fields = (parsed.is_delivery(), parsed.sender(), parsed.other());
                assert_eq!(fields, (is_delivery, sender, other));
            }
        }
        let route_probe = [0, 0, 0, 0, 1, 2, 3, 4];
        let lowest_spi = [0, 0, 0x10, 0, 0, 0, 0, 1];
        for other in [route_probe, lowest_spi, [0; 8], [0xff; 8]] {
            assert_eq!(RelayHeader::parse(&other), None);
        }
    }
}
