//! Creates devices without an Ethernet header: tun, WireGuard and PPP.

use std::{
    fs::{File, OpenOptions},
    io::{self, Read as _, Write as _},
    net::IpAddr,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::OpenOptionsExt as _,
    },
    process::Command,
    sync::Arc,
    thread,
};

use anyhow::{Context as _, Result};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};

use super::{Netns, WIRE, command};

// From include/uapi/linux/if_tun.h and ppp-ioctl.h.
const TUNSETIFF: libc::c_ulong = 0x4004_54ca;
const PPPIOCGCHAN: libc::c_ulong = 0x8004_7437;
const PPPIOCATTCHAN: libc::c_ulong = 0x4004_7438;
const PPPIOCCONNECT: libc::c_ulong = 0x4004_743a;
const PPPIOCNEWUNIT: libc::c_ulong = 0xc004_743e;

/// Creates a tun device, which exists until the returned file is closed. `flags` are passed to
/// `open`.
pub fn open_tun(netns: &Netns, name: &str, flags: libc::c_int) -> Result<File> {
    // Ignore failures, because the driver may be built in or already loaded.
    let _output = Command::new("modprobe").arg("tun").output();
    let file = netns.enter(|| -> io::Result<File> {
        let file = open("/dev/net/tun", flags)?;
        // SAFETY: an all-zero `ifreq` is valid.
        let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
        for (slot, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
            *slot = byte as libc::c_char;
        }
        request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI) as libc::c_short;
        // SAFETY: the request takes a pointer to an `ifreq`, which outlives the call.
        check(unsafe { libc::ioctl(file.as_raw_fd(), TUNSETIFF, &raw mut request) })?;
        Ok(file)
    })?;
    file.context("create a tun device")
}

/// Creates a tun device in both namespaces, and relays their packets until the devices are deleted.
pub fn connect_tun([one, other]: [&Netns; 2], name: &str) -> Result<()> {
    let one = Arc::new(open_tun(one, name, 0)?);
    let other = Arc::new(open_tun(other, name, 0)?);
    for (mut from, mut to) in [(one.clone(), other.clone()), (other, one)] {
        thread::spawn(move || {
            let mut packet = [0; 2048];
            while let Ok(length) = from.read(&mut packet) {
                // The write fails while the other device is down.
                let _lost = to.write(&packet[..length]);
            }
        });
    }
    Ok(())
}

/// Creates a WireGuard device in both namespaces. Each is reachable at its address in `endpoints`,
/// and may send from its addresses in `allowed`.
pub fn connect_wireguard(
    hosts: [&Netns; 2],
    name: &str,
    endpoints: [IpAddr; 2],
    allowed: [String; 2],
) -> Result<()> {
    const PORT: u16 = 51820;
    let generate_key = || command::run_args("wg", "genkey");
    let private = [generate_key()?, generate_key()?];
    for (side, other) in [(0, 1), (1, 0)] {
        let public =
            command::capture_with_input(Command::new("wg").arg("pubkey"), &private[other])?;
        hosts[side].ip(&format!("link add {name} type wireguard"))?;
        let mut set = hosts[side].command("wg");
        set.args(["set", name, "listen-port", &PORT.to_string()])
            .args(["private-key", "/dev/stdin", "peer", public.trim()])
            .args(["endpoint", &format!("{}:{PORT}", endpoints[other])])
            .args(["allowed-ips", &allowed[other]]);
        command::capture_with_input(&mut set, &private[side])?;
    }
    Ok(())
}

/// Creates a PPP device for a PPPoE session over [`WIRE`] with the host that has the MAC address
/// `peer`. The session needs no negotiation, and lasts until the returned descriptors are closed.
pub fn open_pppoe(netns: &Netns, name: &str, peer: [u8; 6]) -> Result<[OwnedFd; 3]> {
    const SESSION: u16 = 1;
    // The packed `struct sockaddr_pppox`: family, protocol 0, session, peer and device.
    let family = (libc::AF_PPPOX as u16).to_ne_bytes();
    let mut address = [
        &family[..],
        &[0; 4],
        &SESSION.to_be_bytes(),
        &peer,
        WIRE.as_bytes(),
    ]
    .concat();
    address.resize(30, 0);
    let opened = netns.enter(|| -> io::Result<(libc::c_int, [OwnedFd; 3])> {
        let family = AddressFamily::from_raw(libc::AF_PPPOX as _);
        let socket = socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
        let length = address.len() as libc::socklen_t;
        // SAFETY: `address` is valid for `length` bytes.
        check(unsafe { libc::connect(socket.as_raw_fd(), address.as_ptr().cast(), length) })?;
        let (channel, unit) = (open("/dev/ppp", 0)?, open("/dev/ppp", 0)?);
        ppp_ioctl(&channel, PPPIOCATTCHAN, ppp_ioctl(&socket, PPPIOCGCHAN, 0)?)?;
        let number = ppp_ioctl(&unit, PPPIOCNEWUNIT, -1)?;
        ppp_ioctl(&channel, PPPIOCCONNECT, number)?;
        Ok((number, [socket, channel.into(), unit.into()]))
    })?;
    let (number, descriptors) = opened.context("create a PPPoE session")?;
    netns.ip(&format!("link set ppp{number} name {name}"))?;
    Ok(descriptors)
}

/// Makes a PPP request, and returns its argument as the kernel left it.
fn ppp_ioctl(
    fd: &impl AsRawFd,
    request: libc::c_ulong,
    mut value: libc::c_int,
) -> io::Result<libc::c_int> {
    // SAFETY: each PPP request of this module takes a pointer to an `int`.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), request, &raw mut value) })?;
    Ok(value)
}

fn open(path: &str, flags: libc::c_int) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options
        .read(true)
        .write(true)
        .custom_flags(flags)
        .open(path)
}

fn check(result: libc::c_int) -> io::Result<()> {
    match result {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
