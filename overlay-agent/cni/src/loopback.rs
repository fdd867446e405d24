//! The standard CNI plugin `loopback`, which this binary provides when it is run under that name.
//!
//! Container runtimes run that plugin for every pod, but some Kubernetes distributions expect the
//! pod network to install it. The plugin needs no agent.

use std::{
    env,
    fs::File,
    io,
    net::{Ipv6Addr, UdpSocket},
    os::fd::AsFd as _,
    path::Path,
};

use rustix::{
    net::{AddressFamily, RecvFlags, SendFlags, SocketType, recv, send, socket},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};
use serde_json::{Value, json};

use crate::{CniErrorCode, PluginError, SUPPORTED_CNI_VERSIONS};

/// The agent recognizes its own copy of `loopback` by this text, so the text must never change.
pub const DESCRIPTION: &str = "CNI loopback plugin installed by the overlay network";

/// The versions whose results have the fields `ip4` and `ip6`. cri-dockerd still requests them.
const LEGACY_CNI_VERSIONS: [&str; 2] = ["0.1.0", "0.2.0"];
const IPV4_ADDRESS: &str = "127.0.0.1/8";
const IPV6_ADDRESS: &str = "::1/128";

/// Constants from include/uapi/linux/{netlink,rtnetlink,if}.h.
const NLMSG_ERROR: u16 = 2;
const RTM_GETLINK: u16 = 18;
const RTM_SETLINK: u16 = 19;
const NLM_F_REQUEST: u16 = 1;
const IFF_UP: u32 = 1;
/// The loopback device has this index in every network namespace.
const LOOPBACK_IFINDEX: u32 = 1;
/// The size of a `struct nlmsghdr` and a `struct ifinfomsg`.
const MESSAGE_LEN: usize = 32;

/// Returns whether this process was started under the name `loopback`.
pub fn is_invoked() -> bool {
    let program = env::args_os().next().unwrap_or_default();
    Path::new(&program).ends_with("loopback")
}

pub fn supported_versions() -> Vec<&'static str> {
    [&LEGACY_CNI_VERSIONS[..], &SUPPORTED_CNI_VERSIONS].concat()
}

/// Runs a validated CNI command. `ADD` allocates nothing, so only `ADD` and `CHECK` have work to do.
pub fn run(command: &str, netns: &str, version: &str, input: &Value) -> Result<Value, PluginError> {
    if !matches!(command, "ADD" | "CHECK") {
        return Ok(Value::Null);
    }
    let failure = |reason: String| {
        let message = format!("the interface lo in {netns} {reason}: restart the container");
        PluginError(CniErrorCode::Rejected, message)
    };
    let is_up = enter(netns).and_then(|()| query_link(command == "ADD"));
    match is_up.map_err(|error| failure(format!("cannot be configured ({error})")))? {
        false => Err(failure("is down".into())),
        true if command == "CHECK" => Ok(Value::Null),
        true if input["prevResult"].is_object() => Ok(input["prevResult"].clone()),
        true => {
            let has_ipv6 = UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok();
            Ok(build_result(version, netns, has_ipv6))
        }
    }
}

fn enter(netns: &str) -> io::Result<()> {
    let (file, kind) = (File::open(netns)?, Some(LinkNameSpaceType::Network));
    Ok(move_into_link_name_space(file.as_fd(), kind)?)
}

/// Returns whether the loopback device is up, after bringing it up if `bring_up` is set.
fn query_link(bring_up: bool) -> io::Result<bool> {
    let socket = socket(AddressFamily::NETLINK, SocketType::RAW, None)?;
    // The kernel responds to the first request only if that request fails.
    if bring_up {
        send(&socket, &request(RTM_SETLINK), SendFlags::empty())?;
    }
    send(&socket, &request(RTM_GETLINK), SendFlags::empty())?;
    let mut response = [0; MESSAGE_LEN];
    recv(&socket, &mut response, RecvFlags::empty())?;
    let word = |at: usize| [0, 1, 2, 3].map(|offset| response[at + offset]);
    if response[4..6] == NLMSG_ERROR.to_ne_bytes() {
        return Err(io::Error::from_raw_os_error(-i32::from_ne_bytes(word(16))));
    }
    Ok(u32::from_ne_bytes(word(24)) & IFF_UP != 0)
}

fn request(kind: u16) -> Vec<u8> {
    let flags = if kind == RTM_SETLINK { IFF_UP } else { 0 };
    [
        &(MESSAGE_LEN as u32).to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        // The sequence number, port ID, address family and device type.
        &[0; 12],
        &LOOPBACK_IFINDEX.to_ne_bytes(),
        // The new flags, and the mask of the flags to change.
        &flags.to_ne_bytes(),
        &flags.to_ne_bytes(),
    ]
    .concat()
}

fn build_result(version: &str, netns: &str, has_ipv6: bool) -> Value {
    let addresses = [("4", IPV4_ADDRESS), ("6", IPV6_ADDRESS)];
    let addresses = &addresses[..if has_ipv6 { 2 } else { 1 }];
    let mut result = json!({"cniVersion": version});
    if LEGACY_CNI_VERSIONS.contains(&version) {
        for (family, address) in addresses {
            result[format!("ip{family}")] = json!({"ip": address});
        }
        return result;
    }
    let ips = addresses.iter().map(|(family, address)| {
        let mut ip = json!({"address": address, "interface": 0});
        if version.starts_with("0.") {
            ip["version"] = json!(family);
        }
        ip
    });
    result["ips"] = ips.collect();
    result["interfaces"] = json!([{"name": "lo", "mac": "00:00:00:00:00:00", "sandbox": netns}]);
    result
}
