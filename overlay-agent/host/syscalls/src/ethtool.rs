//! Reads a device's driver, speed and queues, and controls its offloads. It uses the ethtool ioctl,
//! because rtnetlink does not expose these settings.
//!
//! The kernel's GSO metadata can describe one level of tunneling, but not two. The agent therefore
//! turns off the features `tx-udp_tnl-*`, `tx-gre-*` and `tx-ipxip*` on the container's interface.

use std::{
    collections::BTreeMap,
    io,
    os::{fd::AsRawFd as _, unix::net::UnixDatagram},
};

const ETHTOOL_GSET: u32 = 0x1;
const ETHTOOL_GDRVINFO: u32 = 0x3;
const ETHTOOL_GSTRINGS: u32 = 0x1b;
const ETHTOOL_GFLAGS: u32 = 0x25;
const ETHTOOL_GRXFH: u32 = 0x29;
const ETHTOOL_GGRO: u32 = 0x2b;
const ETHTOOL_SGRO: u32 = 0x2c;
const ETHTOOL_GSSET_INFO: u32 = 0x37;
const ETHTOOL_GFEATURES: u32 = 0x3a;
const ETHTOOL_SFEATURES: u32 = 0x3b;
const ETHTOOL_GCHANNELS: u32 = 0x3c;
const ETH_SS_FEATURES: u32 = 4;
const ETH_FLAG_LRO: u32 = 1 << 15;
const AH_ESP_V4_FLOW: u32 = 0x4;
const AH_ESP_V6_FLOW: u32 = 0x8;
/// `RXH_L4_B_0_1` and `RXH_L4_B_2_3`: the first four bytes after the IP header, which hold the SPI.
const RXH_SPI: u64 = 0xc0;
/// Length of a feature name (`ETH_GSTRING_LEN`) in 32-bit words.
const FEATURE_NAME_WORDS: usize = 8;
const SIOCETHTOOL: libc::Ioctl = 0x8946;

/// Name prefixes of the features that let a device accept tunnelled GSO packets.
const TUNNEL_FEATURE_PREFIXES: [&str; 3] = ["tx-gre-", "tx-ipxip", "tx-udp_tnl-"];
const UDP_TUNNEL_OFFLOAD: &str = "tx-udp_tnl-segmentation";

/// The segmentation offloads that affect overlay traffic, as pairs of the kernel's feature name and
/// the name that `ethtool -k` prints.
const SEGMENTATION_OFFLOADS: [(&str, &str); 3] = [
    ("tx-generic-segmentation", "generic-segmentation-offload"),
    ("tx-tcp-segmentation", "tcp-segmentation-offload"),
    (UDP_TUNNEL_OFFLOAD, UDP_TUNNEL_OFFLOAD),
];

/// Returns the link speed in Mbit/s, or `None` if the driver does not report it.
pub fn speed(device: &str) -> Option<u32> {
    let mut settings = [0; 11];
    settings[0] = ETHTOOL_GSET;
    // SAFETY: `settings` has the size of `struct ethtool_cmd`, 44 bytes.
    unsafe { ioctl(device, &mut settings) }.ok()?;
    // Combine the 16-bit fields `speed` and `speed_hi` of `struct ethtool_cmd`.
    let halves: &[u16] = bytemuck::cast_slice(&settings);
    let speed = u32::from(halves[14]) << 16 | u32::from(halves[6]);
    (speed != 0 && speed != u32::MAX).then_some(speed)
}

/// Returns the name of the device's driver, as `ethtool -i` prints it.
pub fn driver(device: &str) -> io::Result<String> {
    let mut info = [0; 49];
    info[0] = ETHTOOL_GDRVINFO;
    // SAFETY: `info` has the size of `struct ethtool_drvinfo`, 196 bytes.
    unsafe { ioctl(device, &mut info) }?;
    let name: &[u8] = bytemuck::cast_slice(&info[1..9]);
    let name = name.split(|byte| *byte == 0).next().unwrap_or_default();
    Ok(String::from_utf8_lossy(name).into_owned())
}

/// The number of receive queues that a device uses, and the most that it supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceiveQueues {
    pub used: u32,
    pub max: u32,
}

/// Returns the device's receive queues, or `None` if the driver does not report them.
pub fn receive_queues(device: &str) -> Option<ReceiveQueues> {
    let mut channels = [0; 9];
    channels[0] = ETHTOOL_GCHANNELS;
    // SAFETY: `channels` has the size of `struct ethtool_channels`, 36 bytes.
    unsafe { ioctl(device, &mut channels) }.ok()?;
    let [_, max_rx, _, _, max_combined, rx, _, _, combined] = channels;
    let used = rx.saturating_add(combined);
    let max = max_rx.max(max_combined).max(used);
    (used > 0).then_some(ReceiveQueues { used, max })
}

/// Returns whether the SPI selects the receive queue of an ESP packet.
pub fn hashes_esp_spi(device: &str, ipv6: bool) -> io::Result<bool> {
    let mut request = [0; 48];
    request[0] = ETHTOOL_GRXFH;
    request[1] = if ipv6 { AH_ESP_V6_FLOW } else { AH_ESP_V4_FLOW };
    // SAFETY: `request` has the size of `struct ethtool_rxnfc`, 192 bytes.
    unsafe { ioctl(device, &mut request) }?;
    let fields = bytemuck::cast::<[u32; 2], u64>([request[2], request[3]]);
    Ok(fields & RXH_SPI != 0)
}

/// Returns whether large receive offload is enabled on a device.
pub fn is_lro_enabled(device: &str) -> io::Result<bool> {
    value_ioctl(device, ETHTOOL_GFLAGS, 0).map(|flags| flags & ETH_FLAG_LRO != 0)
}

/// Returns whether GRO is enabled on a device of the calling thread's network namespace.
pub fn is_gro_enabled(device: &str) -> io::Result<bool> {
    value_ioctl(device, ETHTOOL_GGRO, 0).map(|value| value != 0)
}

/// Enables or disables GRO. On a veth device, GRO also enables NAPI, which the device needs to
/// accept packets redirected by XDP.
pub fn set_gro(device: &str, on: bool) -> io::Result<()> {
    value_ioctl(device, ETHTOOL_SGRO, u32::from(on)).map(|_| ())
}

/// Returns whether GSO, TSO and UDP tunnel segmentation are active on a device, keyed by their names
/// in `ethtool -k`.
pub fn segmentation_offloads(device: &str) -> io::Result<BTreeMap<String, bool>> {
    let names = feature_names(device)?;
    let blocks = names.len().div_ceil(32);
    let mut features = vec![ETHTOOL_GFEATURES, blocks as u32];
    features.resize(2 + 4 * blocks, 0);
    // SAFETY: `features` is a `struct ethtool_gfeatures` that contains as many blocks as its size
    // field specifies.
    unsafe { ioctl(device, &mut features) }?;
    let offloads = SEGMENTATION_OFFLOADS.iter().filter_map(|(feature, label)| {
        let bit = names.iter().position(|name| name == feature)?;
        // `active` is the third of a block's four words.
        let active = features[2 + bit / 32 * 4 + 2];
        Some(((*label).to_owned(), active & (1 << (bit % 32)) != 0))
    });
    Ok(offloads.collect())
}

/// Returns whether a device transmits GSO packets in UDP tunnels without segmenting them.
pub fn has_udp_tunnel_offload(device: &str) -> io::Result<bool> {
    Ok(segmentation_offloads(device)?.get(UDP_TUNNEL_OFFLOAD) != Some(&false))
}

/// Enables or disables the tunnel segmentation offloads. Without them, the kernel segments tunnelled
/// GSO packets before they reach the device.
pub fn set_tunnel_offloads(device: &str, on: bool) -> io::Result<()> {
    let names = feature_names(device)?;
    let blocks = names.len().div_ceil(32);
    let mut features = vec![ETHTOOL_SFEATURES, blocks as u32];
    features.resize(2 + 2 * blocks, 0);
    for (bit, name) in names.iter().enumerate() {
        if TUNNEL_FEATURE_PREFIXES
            .iter()
            .any(|tunnel| name.starts_with(tunnel))
        {
            // Each block has a word of `valid` bits and a word of `requested` bits.
            features[2 + bit / 32 * 2] |= 1 << (bit % 32);
            features[3 + bit / 32 * 2] |= u32::from(on) << (bit % 32);
        }
    }
    // SAFETY: `features` is a `struct ethtool_sfeatures` that contains as many blocks as its size
    // field specifies.
    unsafe { ioctl(device, &mut features) }
}

/// Returns the kernel's names of the device features, in the order of their bits.
fn feature_names(device: &str) -> io::Result<Vec<String>> {
    let mut info = [ETHTOOL_GSSET_INFO, 0, 0, 0, 0];
    info[2..4].copy_from_slice(&bytemuck::cast::<u64, [u32; 2]>(1 << ETH_SS_FEATURES));
    // SAFETY: `info` is a `struct ethtool_sset_info` with space for the size of the single
    // requested string set.
    unsafe { ioctl(device, &mut info) }?;
    let count = info[4];
    let mut names = vec![ETHTOOL_GSTRINGS, ETH_SS_FEATURES, count];
    names.resize(3 + FEATURE_NAME_WORDS * count as usize, 0);
    // SAFETY: `names` is a `struct ethtool_gstrings` with space for all feature names. The number
    // of features is a kernel constant.
    unsafe { ioctl(device, &mut names) }?;
    let names = names[3..].chunks(FEATURE_NAME_WORDS).map(|name| {
        let name = String::from_utf8_lossy(bytemuck::cast_slice(name));
        name.trim_end_matches('\0').to_owned()
    });
    Ok(names.collect())
}

fn value_ioctl(device: &str, command: u32, data: u32) -> io::Result<u32> {
    let mut value = [command, data];
    // SAFETY: the GRO and flag commands take a `struct ethtool_value`, which has two 32-bit words.
    unsafe { ioctl(device, &mut value) }?;
    Ok(value[1])
}

/// Runs the ethtool command whose number is in `words[0]`.
///
/// # Safety
///
/// `words` must cover all memory that the kernel reads and writes for that command
/// (linux/ethtool.h).
unsafe fn ioctl(device: &str, words: &mut [u32]) -> io::Result<()> {
    // The ioctl works on a socket of any family (`sock_do_ioctl` in net/socket.c). A Unix socket
    // needs no IP address, which the namespace may lack.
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
    // SAFETY: the kernel reads the NUL-terminated name from `request`, and accesses `words` through
    // `ifru_data`. Both outlive the call, and the caller guarantees that `words` is large enough.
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
    fn ethtool_query_fails_for_missing_device_or_too_long_name() {
        let missing = is_gro_enabled("no-such-device").unwrap_err();
        assert_eq!(missing.raw_os_error(), Some(libc::ENODEV));
        assert!(is_gro_enabled("a-name-that-is-too-long").is_err());
    }
}
