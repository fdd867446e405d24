//! Fuzz targets for what the agent and the CNI plugin read about processes, sockets and connections.

#[path = "../../../../overlay-agent/cni/src/podman_arguments.rs"]
mod podman_arguments;

use std::net::IpAddr;

use overlay_kernel::{devices::announcement::announced_address, netfilter::conntrack::entry};
use overlay_syscalls::proc_net;

pub fn announcement(frame: &[u8]) -> bool {
    let octets = match announced_address(frame) {
        Some(IpAddr::V4(address)) => address.octets().to_vec(),
        Some(IpAddr::V6(address)) => address.octets().to_vec(),
        None => return false,
    };
    assert!(frame.windows(octets.len()).any(|it| it == octets));
    true
}

pub fn conntrack_entry(message: &[u8]) -> bool {
    let Some(parsed) = entry::Entry::parse(message) else {
        return false;
    };
    // The request that deletes the entry repeats these bytes.
    assert!(message.starts_with(parsed.header));
    let original = parsed.original;
    assert!(message.windows(original.len()).any(|it| it == original));
    true
}

fn conntrack_seed() -> Vec<u8> {
    let [client, host, server] = [1, 2, 3].map(|it| IpAddr::from([192, 0, 2, it]));
    let status = entry::DESTINATION_NAT.to_be_bytes();
    let mut message = vec![2, 0, 0, 0];
    for (kind, value) in [
        (
            entry::TUPLE_ORIGINAL,
            entry::tuple((client, 5000), (host, 53)),
        ),
        (
            entry::TUPLE_REPLY,
            entry::tuple((server, 53), (client, 5000)),
        ),
        (entry::ATTRIBUTE_STATUS, status.into()),
    ] {
        message.extend((4 + value.len() as u16).to_ne_bytes());
        message.extend(kind.to_ne_bytes());
        message.extend(value);
    }
    message
}

pub fn podman_command(bytes: &[u8]) -> bool {
    let Some(options) = podman_arguments::storage_options(&String::from_utf8_lossy(bytes)) else {
        return false;
    };
    for option in options {
        assert!(option.starts_with("--") && option.contains('=') && !option.contains('\0'));
    }
    true
}

pub fn proc_packets(bytes: &[u8]) -> bool {
    let table = String::from_utf8_lossy(bytes);
    let found = proc_net::has_socket_for_all_frames(&table, 7);
    assert!(!found || (table.contains("0003") && table.contains('7')));
    found
}

pub fn proc_socket(bytes: &[u8]) -> bool {
    let line = String::from_utf8_lossy(bytes);
    let udp = proc_net::parse_socket_line(&line, true);
    if let Some(tcp) = proc_net::parse_socket_line(&line, false) {
        assert!(!tcp.is_udp && !tcp.is_connected);
        let endpoint = udp.map(|it| (it.address, it.port));
        assert_eq!(endpoint, Some((tcp.address, tcp.port)));
    }
    udp.is_some()
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let (mac, address) = ([2, 0, 0, 0, 0, 1], [10, 0, 9, 100]);
    let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
    let arp: [&[u8]; 7] = [&[0xff; 6], &mac, &header, &mac, &address, &[0; 6], &address];
    let podman = "podman\0--root\0/a\0--tmpdir=/b\0run\0--dns=192.0.2.1\0";
    let socket = "0: 0100007F:0016 00000000:0000 0A 0:0 0:0 0 0";
    vec![
        ("announcement", arp.concat()),
        ("conntrack_entry", conntrack_seed()),
        ("podman_command", podman.into()),
        ("proc_packets", "0 3 3 0003 7 1 0 0 1\n".into()),
        ("proc_socket", socket.into()),
    ]
}
