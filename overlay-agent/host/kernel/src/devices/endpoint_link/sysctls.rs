//! The sysctls that harden the host's side of an endpoint.
//!
//! The host overwrites these values routinely: udev applies the wildcard settings of `sysctl.d` to
//! every new device, and writing `all/forwarding` or `all/disable_ipv6` changes every device.

use std::{collections::BTreeSet, net::IpAddr};

use crate::sysctl::{self, SysctlError};

/// An IP family, a name and a value under `net/FAMILY/conf/DEVICE`.
type Setting = (&'static str, &'static str, &'static str);

/// Keeps container traffic out of the host's IP stack whenever `endpoint_tx` is not attached. The
/// device has no addresses or routes, so reverse-path filtering rejects every source.
pub(super) const HOST_SIDE: &[Setting] = &[
    ("ipv6", "disable_ipv6", "1"),
    ("ipv4", "forwarding", "0"),
    ("ipv4", "rp_filter", "1"),
    ("ipv4", "arp_ignore", "8"),
    ("ipv4", "accept_local", "0"),
    ("ipv4", "drop_unicast_in_l2_multicast", "1"),
    ("ipv4", "drop_gratuitous_arp", "1"),
];

/// Prevents endpoints from giving the host routes through router advertisements or redirects, and
/// from disabling a gateway's addresses through duplicate address detection.
pub(super) const GATEWAY: &[Setting] = &[
    ("ipv6", "accept_ra", "0"),
    ("ipv6", "accept_redirects", "0"),
    ("ipv6", "accept_dad", "0"),
];

/// Writes the settings that the kernel has for `device`.
pub(super) fn apply(settings: &[Setting], device: &str) -> Result<(), SysctlError> {
    for (path, value) in paths(settings, device) {
        if sysctl::read(&path)?.is_some() {
            sysctl::write(&path, value)?;
        }
    }
    Ok(())
}

/// Enables IPv6 on `interface` if one of the `addresses` that it is about to get needs that. Container
/// runtimes disable IPv6 in containers to which they assigned no IPv6 address.
pub(super) fn enable_ipv6(
    interface: &str,
    addresses: &BTreeSet<(IpAddr, u8)>,
) -> Result<(), SysctlError> {
    match addresses.iter().any(|(address, _)| address.is_ipv6()) {
        true => apply(&[("ipv6", "disable_ipv6", "0")], interface),
        false => Ok(()),
    }
}

/// Returns whether one of the settings has another value on `device`.
pub(super) fn differ(settings: &[Setting], device: &str) -> Result<bool, SysctlError> {
    for (path, value) in paths(settings, device) {
        if sysctl::read(&path)?.is_some_and(|found| !is_equivalent(&path, &found, value)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// On a device without an address, loose reverse-path filtering rejects the same packets as strict
/// filtering (`__fib_validate_source`, net/ipv4/fib_frontend.c). Accepting systemd's default saves
/// one repair per container.
fn is_equivalent(path: &str, found: &str, desired: &str) -> bool {
    found == desired || (path.ends_with("/rp_filter") && found == "2")
}

fn paths(settings: &[Setting], device: &str) -> impl Iterator<Item = (String, &'static str)> {
    let settings = settings.iter();
    settings
        .map(move |(family, name, value)| (format!("net/{family}/conf/{device}/{name}"), *value))
}
