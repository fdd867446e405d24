//! Builds and parses ICMP echo messages (RFC 792). The kernel fills in the identifier and the
//! checksum.

const ICMP_ECHO_REQUEST: u8 = 8;
const ICMP_ECHO_REPLY: u8 = 0;
const ICMP_HEADER_LEN: usize = 8;
/// The length of the IPv4 header that precedes the ICMP message.
const IPV4_HEADER_LEN: usize = 20;

/// Builds an echo request that is padded so that the whole IP packet is `size` bytes long.
pub fn build_request(sequence: u16, size: u32) -> Vec<u8> {
    let size = usize::try_from(size).unwrap_or(usize::MAX);
    let length = size
        .saturating_sub(IPV4_HEADER_LEN)
        .clamp(ICMP_HEADER_LEN, u16::MAX.into());
    let mut message = vec![0; length];
    message[0] = ICMP_ECHO_REQUEST;
    message[6..ICMP_HEADER_LEN].copy_from_slice(&sequence.to_be_bytes());
    message
}

/// Returns the sequence number of an echo reply, or `None` if `message` is not an echo reply.
pub fn parse_reply(message: &[u8]) -> Option<u16> {
    match message {
        &[ICMP_ECHO_REPLY, 0, _, _, _, _, high, low, ..] => Some(u16::from_be_bytes([high, low])),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn icmp_echo_reply_yields_the_sequence_number_of_its_request(sequence: u16, size in 28_u32..9001) {
            let mut message = build_request(sequence, size);
            prop_assert_eq!(message.len() + IPV4_HEADER_LEN, size as usize);
            prop_assert_eq!(parse_reply(&message), None, "a request must not parse as a reply");
            message[0] = ICMP_ECHO_REPLY;
            prop_assert_eq!(parse_reply(&message), Some(sequence));
        }

        #[test]
        fn arbitrary_messages_parse_only_if_echo_reply(message in prop::collection::vec(any::<u8>(), 0..40)) {
            if parse_reply(&message).is_some() {
                prop_assert!(message.len() >= ICMP_HEADER_LEN && message[0] == ICMP_ECHO_REPLY);
            }
        }
    }
}
