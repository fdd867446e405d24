//! Speed and offloads of a device, by the ethtool ioctl: rtnetlink does not carry them.

use std::{
    io,
    os::{fd::AsRawFd as _, unix::net::UnixDatagram},
};

const ETHTOOL_GSET: u32 = 0x1;
const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GGRO: u32 = 0x2b;
const ETHTOOL_SGRO: u32 = 0x2c;
const ETHTOOL_GSSET_INFO: u32 = 0x37;
const ETHTOOL_SFEATURES: u32 = 0x3b;
const ETH_SS_FEATURES: u32 = 4;
/// `ETH_GSTRING_LEN` in words.
const FEATURE_NAME_WORDS: usize = 8;
const SIOCETHTOOL: libc::Ioctl = 0x8946;

/// How the names begin of the features by which a device takes GSO packets of a tunnel.
const TUNNEL_FEATURE_PREFIXES: [&[u8]; 3] = [b"tx-gre-", b"tx-ipxip", b"tx-udp_tnl-"];

/// The speed of a link in Mbit/s; `None` if its driver does not know.
pub fn speed(device: &str) -> Option<u32> {
    let mut settings = [0; 11];
    settings[0] = ETHTOOL_GSET;
    // SAFETY: `struct ethtool_cmd` has 44 bytes.
    unsafe { ioctl(device, &mut settings) }.ok()?;
    // Its fields `speed` and `speed_hi`.
    let halves: &[u16] = bytemuck::cast_slice(&settings);
    let speed = u32::from(halves[14]) << 16 | u32::from(halves[6]);
    (speed != 0 && speed != u32::MAX).then_some(speed)
}

/// Whether GRO is on, for a device of the calling thread's network namespace.
pub fn is_gro_enabled(device: &str) -> io::Result<bool> {
    value_ioctl(device, ETHTOOL_GGRO, 0).map(|value| value != 0)
}

/// Switches GRO. On a veth it makes the device take packets through NAPI, without which it accepts
/// none from XDP.
pub fn set_gro(device: &str, on: bool) -> io::Result<()> {
    value_ioctl(device, ETHTOOL_SGRO, u32::from(on)).map(|_| ())
}

/// Has the kernel cut GSO packets of tunnels up before they reach the device: it can't do so in a second tunnel.
pub fn disable_tunnel_offloads(device: &str) -> io::Result<()> {
    let mut info = [ETHTOOL_GSSET_INFO, 0, 0, 0, 0];
    info[2..4].copy_from_slice(&bytemuck::cast::<u64, [u32; 2]>(1 << ETH_SS_FEATURES));
    // SAFETY: `struct ethtool_sset_info` with room for the size of the one set that it names.
    unsafe { ioctl(device, &mut info) }?;
    let count = info[4];
    let mut names = vec![ETHTOOL_GSTRINGS, ETH_SS_FEATURES, count];
    names.resize(3 + FEATURE_NAME_WORDS * count as usize, 0);
    // SAFETY: `struct ethtool_gstrings` with room for all features, whose number is a constant of the kernel.
    unsafe { ioctl(device, &mut names) }?;
    let blocks = count.div_ceil(32);
    let mut features = vec![ETHTOOL_SFEATURES, blocks];
    features.resize(2 + 2 * blocks as usize, 0);
    for (bit, name) in names[3..].chunks(FEATURE_NAME_WORDS).enumerate() {
        let name: &[u8] = bytemuck::cast_slice(name);
        if TUNNEL_FEATURE_PREFIXES
            .iter()
            .any(|tunnel| name.starts_with(tunnel))
        {
            // Valid, and not requested.
            features[2 + bit / 32 * 2] |= 1 << (bit % 32);
        }
    }
    // SAFETY: `struct ethtool_sfeatures` with as many blocks as it says.
    unsafe { ioctl(device, &mut features) }
}

fn value_ioctl(device: &str, command: u32, data: u32) -> io::Result<u32> {
    let mut value = [command, data];
    // SAFETY: the commands for GRO take a `struct ethtool_value`.
    unsafe { ioctl(device, &mut value) }?;
    Ok(value[1])
}

/// # Safety
///
/// `words` must be as long as what the kernel reads and writes for the command in the first (linux/ethtool.h).
unsafe fn ioctl(device: &str, words: &mut [u32]) -> io::Result<()> {
    // A socket of any family will do (`sock_do_ioctl` in net/socket.c), and this one needs no
    // address in a namespace that may have none.
    let socket = UnixDatagram::unbound()?;
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_data: words.as_mut_ptr().cast(),
        },
    };
    let name = device.as_bytes();
    if name.len() >= libc::IFNAMSIZ {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    for (to, from) in request.ifr_name.iter_mut().zip(name) {
        *to = *from as libc::c_char;
    }
    // SAFETY: the kernel reads the NUL-terminated name from `request`, and reads and writes
    // at `ifru_data`, which points to `words`; both live until the call returns.
    let result = unsafe { libc::ioctl(socket.as_raw_fd(), SIOCETHTOOL, &raw mut request) };
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_device_and_long_name_are_errors() {
        let missing = is_gro_enabled("no-such-device").unwrap_err();
        assert_eq!(missing.raw_os_error(), Some(libc::ENODEV));
        assert!(is_gro_enabled("a-name-that-is-too-long").is_err());
    }
}
