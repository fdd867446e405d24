//! What is done to text that people write: by the fuzzer in `tests/fuzz`, and by `cargo test` in `main.rs` beside this file.
//!
//! Each target checks of what it accepts that it means what it says. It returns whether it accepted.

#[path = "../../../src/dataplane/dropped/fuzz_target.rs"]
mod dropped_packet;

use std::{net::IpAddr, path::Path};

use ipnet::IpNet;
use overlay_core::{
    dataplane::{
        file::{File, FileOf, Format, keys},
        validate::validate,
    },
    text::{encoding, mistake::mistake, refused, subnet, visible},
};
use overlay_ebpf::abi::MacAddr;

pub use self::dropped_packet::dropped;
use crate::harness::Target;

pub const TARGETS: [Target; 8] = [
    ("text_encoding", text_encoding),
    ("text_visible", text_visible),
    ("text_subnet", text_subnet),
    ("text_mac", text_mac),
    ("text_refused", text_refused),
    ("dataplane_file", dataplane_file),
    ("dataplane_keys", dataplane_keys),
    ("dropped", dropped),
];

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let seeds: [(&str, &[u8]); 8] = [
        ("text_encoding", b"\xff\xfea\0\r\0\n\0"),
        ("text_visible", "a\u{1b}[2J\u{202e}b\n".as_bytes()),
        ("text_subnet", b"2001:db8::/32"),
        ("text_mac", b"0242.0a00.09Fe"),
        ("text_refused", br#"{"ip": ["10.0.0.01"]}"#),
        (
            "dataplane_file",
            include_bytes!("../../../../../docs/examples/node-1.toml"),
        ),
        ("dataplane_keys", KEYS.as_bytes()),
        ("dropped", DROPPED),
    ];
    seeds.map(|(name, seed)| (name, seed.to_vec())).into()
}

/// Of an endpoint: an IPv4 packet to port 443.
const DROPPED: &[u8] = b"\0\0\x01\x02\0\0\0\0\x02\x02\0\0\0\0\x01\x08\0\
    E\0\0\x28\0\x01\0\0\x40\x06\x54\xcc\x0a\0\x09\x01\x0a\0\x09\x02\
    \x9c\x40\x01\xbb\0\0\0\x01\0\0\0\0\x50\x02\x04\0\0\0\0\0";

/// Of both lanes and directions between nodes 1 and 2 of the example.
const KEYS: &str = "[[key]]
sender = 1
receiver = 2
epoch = 1
slot = 1
lane = 0
key = \"000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f20212223\"

[[key]]
sender = 1
receiver = 2
epoch = 1
slot = 1
lane = 1
key = \"2425262728292a2b2c2d2e2f303132333435363738393a3b3c3d3e3f4041424344454647\"

[[key]]
sender = 2
receiver = 1
epoch = 1
slot = 1
lane = 0
key = \"48494a4b4c4d4e4f505152535455565758595a5b5c5d5e5f606162636465666768696a6b\"

[[key]]
sender = 2
receiver = 1
epoch = 1
slot = 1
lane = 1
key = \"6c6d6e6f707172737475767778797a7b7c7d7e7f808182838485868788898a8b8c8d8e8f\"
";

/// A file as an editor saved it.
pub fn text_encoding(bytes: &[u8]) -> bool {
    let Ok(text) = encoding::decode(bytes) else {
        return false;
    };
    assert!(!text.contains(['\r', '\0']));
    if !text.starts_with('\u{feff}') {
        assert_eq!(encoding::decode(text.as_bytes()).as_ref(), Ok(&text));
    }
    true
}

/// A name of somebody else, on a terminal.
pub fn text_visible(bytes: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(bytes) else {
        return false;
    };
    assert!(!visible::line(text).contains(visible::is_control));
    let lines = visible::text(text);
    assert!(!lines.contains(|c| visible::is_control(c) && c != '\n' && c != '\t'));
    assert_eq!(visible::text(&lines), lines);
    true
}

pub fn text_subnet(bytes: &[u8]) -> bool {
    let text = str::from_utf8(bytes).unwrap_or_default();
    let Ok(net) = subnet::parse(text) else {
        return false;
    };
    assert_eq!(subnet::parse(&net.to_string()), Ok(net));
    // The library reads more, and nothing else.
    assert_eq!(text.trim().parse::<IpNet>().unwrap_or(net), net);
    true
}

pub fn text_mac(bytes: &[u8]) -> bool {
    let text = str::from_utf8(bytes).unwrap_or_default();
    let Ok(mac) = text.parse::<MacAddr>() else {
        return false;
    };
    let digits = |text: &str| text.replace([':', '-', '.'], "").to_lowercase();
    assert_eq!(digits(text.trim()), digits(&mac.to_string()));
    true
}

/// A value that a parser of JSON or TOML refused.
pub fn text_refused(bytes: &[u8]) -> bool {
    #[derive(serde::Deserialize)]
    struct Request {
        #[expect(dead_code, reason = "only read")]
        ip: Vec<IpAddr>,
    }
    if let Some(found) = str::from_utf8(bytes).ok().and_then(mistake) {
        assert!(!found.to_string().is_empty());
    }
    if let Ok(text) = str::from_utf8(bytes)
        && let Err(error) = toml::from_str::<Request>(text)
    {
        assert!(!refused::by_toml(&error, text).is_empty());
    }
    match serde_json::from_slice::<Request>(bytes) {
        Ok(_) => false,
        Err(error) => !refused::by_json(&error, bytes).is_empty(),
    }
}

/// The desired data plane of a node: what is read is written again, and means the same.
pub fn dataplane_file(bytes: &[u8]) -> bool {
    let Ok(text) = encoding::decode(bytes) else {
        return false;
    };
    let format = Format::of(Path::new("node"), &text);
    let desired = |text: &str, format| {
        let keys = keys::parse(KEYS).expect("a keys file");
        File::parse(text, format).and_then(|file| file.desired(&keys))
    };
    match desired(&text, format) {
        Ok(found) => {
            // Nothing is done with one that contradicts itself.
            if validate(&found).is_err() {
                return false;
            }
            let written = serde_json::to_string(&FileOf(&found)).expect("plain fields encode");
            let again = desired(&written, Format::Json).expect("what was written");
            assert_eq!(again, found);
            true
        }
        Err(error) => {
            assert!(!error.to_string().is_empty());
            false
        }
    }
}

/// A keys file: it is written the same again.
pub fn dataplane_keys(bytes: &[u8]) -> bool {
    let Ok(text) = encoding::decode(bytes) else {
        return false;
    };
    let Ok(entries) = keys::parse(&text) else {
        return false;
    };
    let written = keys::write(&entries);
    assert_eq!(keys::parse(&written).as_ref(), Ok(&entries));
    true
}
