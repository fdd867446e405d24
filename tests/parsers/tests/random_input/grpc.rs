//! The fuzz target for the message framing of gRPC.

use overlay_etcd::grpc::{GrpcDecoder, encode};

const MAX_MESSAGE_BYTES: usize = 1024;

/// Returns whether `bytes` consists of whole messages, and checks that the messages round-trip.
pub fn stream(bytes: &[u8]) -> bool {
    let mut decoder = GrpcDecoder::new(MAX_MESSAGE_BYTES);
    let mut encoded = Vec::new();
    for chunk in bytes.chunks(7) {
        decoder.push(chunk);
        while let Some(message) = decoder.next_message().transpose() {
            let Ok(message) = message else {
                return false;
            };
            assert!(message.len() <= MAX_MESSAGE_BYTES);
            encoded.extend(encode(&message).expect("the message is short"));
        }
    }
    assert!(bytes.starts_with(&encoded));
    assert_eq!(decoder.is_empty(), encoded.len() == bytes.len());
    decoder.is_empty()
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let messages = [encode(b"\x10\x01"), encode(b"")].map(|it| it.expect("the message is short"));
    vec![("grpc_stream", messages.concat())]
}
