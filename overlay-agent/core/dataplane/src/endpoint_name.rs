//! Derives the names of the host's network devices for local endpoints and gateways.

use overlay_ebpf::abi::{MacAddr, Vni};

/// Name prefix of the host-side device of every endpoint.
pub const ENDPOINT_PREFIX: &str = "ovle";
/// Name prefix of an endpoint's container-side device while it is still in the host's namespace,
/// waiting for a container runtime to move it.
pub const PENDING_PREFIX: &str = "ovlw";

/// Name prefix of a gateway interface, which holds the host's addresses in an overlay network.
pub const GATEWAY_PREFIX: &str = "ovlg";

pub fn gateway_name(vni: Vni) -> String {
    format!("{GATEWAY_PREFIX}{vni}")
}

/// Whether [`gateway_name`] can return `name`. Other software's `ovlgre0` only shares the prefix.
pub fn is_gateway_name(name: &str) -> bool {
    let vni = name.strip_prefix(GATEWAY_PREFIX).unwrap_or_default();
    !vni.is_empty() && vni.bytes().all(|it| it.is_ascii_digit())
}

/// Whether [`host_device_name`] or [`pending_device_name`] can return `name`.
pub fn is_endpoint_name(name: &str) -> bool {
    let hash = (name.strip_prefix(ENDPOINT_PREFIX)).or_else(|| name.strip_prefix(PENDING_PREFIX));
    hash.is_some_and(|it| it.len() == 10 && it.bytes().all(|it| it.is_ascii_hexdigit()))
}

/// Returns the name of the host-side device of the endpoint `mac` in network `vni`. The name is
/// [`ENDPOINT_PREFIX`] followed by ten hexadecimal digits, 14 characters in total (the kernel
/// allows 15).
///
/// The name is deterministic, so that a restarted agent finds the existing devices. Two endpoints
/// on one node collide with probability 2⁻⁴⁰. Creating the second endpoint then fails with an error
/// that identifies the first.
pub fn host_device_name(vni: Vni, mac: MacAddr) -> String {
    let [_, v @ ..] = vni.get().to_be_bytes();
    let hash = mix(v.iter().chain(&mac.0).fold(FNV_OFFSET, |hash, &byte| {
        (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME)
    }));
    format!("{ENDPOINT_PREFIX}{:010x}", hash >> 24)
}

/// Returns the name that an endpoint's container-side device has until a container runtime moves it
/// out of the host's namespace.
pub fn pending_device_name(vni: Vni, mac: MacAddr) -> String {
    host_device_name(vni, mac).replacen(ENDPOINT_PREFIX, PENDING_PREFIX, 1)
}

/// Returns the name of the [upper device](super::compile::shaping) on a host-side device.
pub fn upper_device_name(host_device: &str) -> String {
    format!("{host_device}{UPPER_SUFFIX}")
}

/// Returns the name of the host-side device below an upper device, or `None` if `device` is not the
/// name of an upper device.
pub fn lower_device_name(device: &str) -> Option<&str> {
    let lower = device.strip_suffix(UPPER_SUFFIX)?;
    lower.starts_with(ENDPOINT_PREFIX).then_some(lower)
}

/// Not a hexadecimal digit, so no host-side device has a name that ends in it.
const UPPER_SUFFIX: char = 'u';

const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

/// The MurmurHash3 finalizer. With FNV-1a alone, the last input bytes would not affect the upper
/// bits, from which the device name is taken.
const fn mix(mut hash: u64) -> u64 {
    hash ^= hash >> 33;
    hash = hash.wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash ^= hash >> 33;
    hash = hash.wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ (hash >> 33)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn endpoint_device_name_fits_the_kernel_limit_and_never_changes() {
        let name = host_device_name(Vni::new(4097).unwrap(), MacAddr([2, 0x42, 10, 0, 9, 2]));
        assert_eq!(name.len(), 14);
        assert_eq!(name, "ovled16e653066");
    }

    #[test]
    fn consecutive_macs_and_vnis_get_distinct_device_names() {
        let names: HashSet<_> = (4096..4106)
            .flat_map(|vni| (0..=255).map(move |host| (vni, host)))
            .map(|(vni, host)| {
                host_device_name(Vni::new(vni).unwrap(), MacAddr::from_ipv4([10, 0, 0, host]))
            })
            .collect();
        assert_eq!(names.len(), 10 * 256);
    }
}
