//! Fuzz targets for text that users write, and for the decoder of dropped packets.

#[path = "../../../../dataplane/src/dropped/fuzz_target.rs"]
mod dropped_packet;

use std::{net::IpAddr, path::Path, sync::LazyLock};

use ipnet::IpNet;
use overlay_cluster::network::edit::NetworkEdit;
use overlay_dataplane::{
    file::{DataPlaneAsFile, File, Format, keys},
    validate::validate,
};
use overlay_ebpf::abi::MacAddr;
use overlay_primitives::text::{encoding, mistake::find_mistake, parse_error, subnet, visible};
use overlay_service::http_check::{self, HealthCheck};

pub use self::dropped_packet::dropped;
use crate::harness::{Target, docs};

pub const TARGETS: [Target; 11] = [
    ("text_added_subnet", text_added_subnet),
    ("text_encoding", text_encoding),
    ("text_visible", text_visible),
    ("text_subnet", text_subnet),
    ("text_mac", text_mac),
    ("text_parse_error", text_parse_error),
    ("text_health_check", text_health_check),
    ("text_http_response", text_http_response),
    ("dataplane_file", dataplane_file),
    ("dataplane_keys", dataplane_keys),
    ("dropped", dropped),
];

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let example = docs::read("examples/node-1.toml");
    let seeds: [(&str, &[u8]); 11] = [
        (
            "text_added_subnet",
            b"overlay.subnet.10.0.12.0/22=10.0.12.1,28",
        ),
        ("text_encoding", b"\xff\xfea\0\r\0\n\0"),
        ("text_visible", "a\u{1b}[2J\u{202e}b\n".as_bytes()),
        ("text_subnet", b"2001:db8::/32"),
        ("text_health_check", b"http:8081/healthz?full=1"),
        ("text_http_response", b"HTTP/1.1 103\n\nHTTP/1.1 200 OK\n"),
        ("text_mac", b"0242.0a00.09Fe"),
        ("text_parse_error", br#"{"ip": ["10.0.0.01"]}"#),
        ("dataplane_file", example.as_bytes()),
        ("dataplane_keys", KEY_FILE.as_bytes()),
        ("dropped", DROPPED_PACKET),
    ];
    seeds.map(|(name, seed)| (name, seed.to_vec())).into()
}

/// Three bytes of drop metadata, followed by an endpoint's IPv4 packet to port 443.
const DROPPED_PACKET: &[u8] = b"\0\0\x01\x02\0\0\0\0\x02\x02\0\0\0\0\x01\x08\0\
    E\0\0\x28\0\x01\0\0\x40\x06\x54\xcc\x0a\0\x09\x01\x0a\0\x09\x02\
    \x9c\x40\x01\xbb\0\0\0\x01\0\0\0\0\x50\x02\x04\0\0\0\0\0";

/// Keys for both lanes and both directions between nodes 1 and 2 of the example data-plane file.
const KEY_FILE: &str = "[[key]]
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

/// Checks that the label of an added subnet, as `KEY=VALUE`, yields a valid subnet and round-trips.
pub fn text_added_subnet(bytes: &[u8]) -> bool {
    let parse = |text: &str| {
        let (key, value) = text.split_once('=')?;
        let edit = NetworkEdit {
            labels: [(key.to_owned(), Some(value.to_owned()))].into(),
            ..NetworkEdit::default()
        };
        edit.added_subnets().next()
    };
    let Some(subnet) = parse(str::from_utf8(bytes).unwrap_or_default()) else {
        return false;
    };
    let (net, gateway, blocks) = (subnet.net(), subnet.gateway(), subnet.block_prefix());
    assert!(net == net.trunc() && net == subnet.range() && net.contains(&gateway));
    assert!((net.prefix_len()..=net.max_prefix_len()).contains(&blocks));
    let label = format!("overlay.subnet.{net}={gateway},{blocks}");
    assert_eq!(parse(&label), Some(subnet));
    true
}

/// Checks that a decoded file has no carriage returns or NULs, and that decoding it again changes nothing.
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

/// Checks that a health check survives formatting, and cannot add lines to its request.
pub fn text_health_check(bytes: &[u8]) -> bool {
    let Ok(Ok(check)) = str::from_utf8(bytes).map(str::parse::<HealthCheck>) else {
        return false;
    };
    assert_eq!(check.to_string().parse().as_ref(), Ok(&check));
    if let HealthCheck::Http(check) = check {
        let request = check.request(([10, 0, 9, 2], 80).into());
        assert_eq!(request.matches(['\r', '\n']).count(), 12);
    }
    true
}

/// Checks that the first half of a response to a health check never contradicts the whole.
pub fn text_http_response(bytes: &[u8]) -> bool {
    let result = http_check::evaluate_response(bytes);
    let early = http_check::evaluate_response(&bytes[..bytes.len() / 2]);
    assert!(early.is_none() || early == result);
    result == Some(Ok(()))
}

/// Checks that escaped text contains no terminal control characters.
pub fn text_visible(bytes: &[u8]) -> bool {
    let Ok(text) = str::from_utf8(bytes) else {
        return false;
    };
    assert!(!visible::escape_line(text).contains(visible::is_control));
    let lines = visible::escape_text(text);
    assert!(!lines.contains(|c| visible::is_control(c) && c != '\n' && c != '\t'));
    assert_eq!(visible::escape_text(&lines), lines);
    true
}

pub fn text_subnet(bytes: &[u8]) -> bool {
    let text = str::from_utf8(bytes).unwrap_or_default();
    let Ok(net) = subnet::parse(text) else {
        return false;
    };
    assert_eq!(subnet::parse(&net.to_string()), Ok(net));
    // If `ipnet` accepts the text too, it must return the same subnet.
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

/// Checks that invalid JSON or TOML produces an error message. Returns whether the input is invalid JSON.
pub fn text_parse_error(bytes: &[u8]) -> bool {
    #[derive(serde::Deserialize)]
    struct Request {
        #[expect(dead_code, reason = "only read")]
        ip: Vec<IpAddr>,
    }
    if let Some(parsed) = str::from_utf8(bytes).ok().and_then(find_mistake) {
        assert!(!parsed.to_string().is_empty());
    }
    if let Ok(text) = str::from_utf8(bytes)
        && let Err(error) = toml::from_str::<Request>(text)
    {
        assert!(!parse_error::explain_toml(&error, text).is_empty());
    }
    match serde_json::from_slice::<Request>(bytes) {
        Ok(_) => false,
        Err(error) => !parse_error::explain_json(&error, bytes).is_empty(),
    }
}

/// Checks that a valid data-plane file round-trips.
pub fn dataplane_file(bytes: &[u8]) -> bool {
    static KEYS: LazyLock<Vec<keys::KeyEntry>> =
        LazyLock::new(|| keys::parse(KEY_FILE).expect("a keys file"));
    let Ok(text) = encoding::decode(bytes) else {
        return false;
    };
    let format = Format::detect(Path::new("node"), &text);
    let desired =
        |text: &str, format| File::parse(text, format).and_then(|file| file.to_data_plane(&KEYS));
    match desired(&text, format) {
        Ok(parsed) => {
            // The agent never applies or writes an inconsistent data plane.
            if validate(&parsed).is_err() {
                return false;
            }
            let encoded =
                serde_json::to_string(&DataPlaneAsFile(&parsed)).expect("plain fields encode");
            let reparsed = desired(&encoded, Format::Json).expect("the encoded file parses");
            assert_eq!(reparsed, parsed);
            true
        }
        Err(error) => {
            assert!(!error.to_string().is_empty());
            false
        }
    }
}

/// Checks that a key file round-trips.
pub fn dataplane_keys(bytes: &[u8]) -> bool {
    let Ok(text) = encoding::decode(bytes) else {
        return false;
    };
    let Ok(entries) = keys::parse(&text) else {
        return false;
    };
    let encoded = keys::write(&entries);
    assert_eq!(keys::parse(&encoded).as_ref(), Ok(&entries));
    true
}
