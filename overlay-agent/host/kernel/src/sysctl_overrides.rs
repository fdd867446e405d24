//! Overrides sysctls, and restores the values that they had before.

use std::collections::BTreeMap;

use overlay_storage::original_sysctls::OriginalSysctls;

use super::{
    host::HostError,
    sysctl::{IPV4_FORWARDING, overwritten_by, read, write},
};
use crate::devices::links;

/// Sets a sysctl after saving its original value.
pub(super) fn set(originals: &OriginalSysctls, path: &str, value: &str) -> Result<(), HostError> {
    let original = read(path)?.ok_or_else(|| HostError::NoSysctl(path.to_owned()))?;
    let overwritten = if original == value {
        BTreeMap::new()
    } else {
        overwritten_by(path)?
    };
    originals.save(path, &original, overwritten)?;
    Ok(write(path, value)?)
}

/// Restores the value that a sysctl had before the first call to [`set`].
pub(super) fn restore(originals: &OriginalSysctls, path: &str) -> Result<(), HostError> {
    let original = originals.read()?.remove_entry(path);
    // Also restore the sysctls that writing this one overwrites as a side effect.
    let overwritten = originals.overwritten(path)?;
    for (path, value) in original.into_iter().chain(overwritten) {
        let own = links::OWN_DEVICES
            .iter()
            .any(|device| path.contains(&format!("/{device}/")));
        // Keep IPv4 forwarding on if other software, such as the Docker daemon, has since enabled
        // it globally.
        let overruled = path.starts_with("net/ipv4/")
            && path.ends_with("/forwarding")
            && read(IPV4_FORWARDING)?.as_deref() == Some("1");
        // Skip the sysctls of deleted devices, and of the overlay's own devices, which are deleted
        // next.
        if !own && !overruled && read(&path)?.is_some() {
            write(&path, &value)?;
        }
    }
    Ok(originals.remove(path)?)
}
