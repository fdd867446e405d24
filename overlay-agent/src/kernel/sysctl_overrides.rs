//! Overrides sysctls, and restores the values that they had before.

use std::collections::BTreeMap;

use super::{
    host::HostError,
    links,
    sysctl::{IPV4_FORWARDING, overwritten_by, read, write},
};
use crate::state::original_sysctls::OriginalSysctls;

/// Sets a value, and keeps that from before.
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

/// Sets the value from before the first [`set`].
pub(super) fn restore(originals: &OriginalSysctls, path: &str) -> Result<(), HostError> {
    let original = originals.read()?.remove_entry(path);
    // Those that it overwrites when it is written back.
    let overwritten = originals.overwritten(path)?;
    for (path, value) in original.into_iter().chain(overwritten) {
        let own = links::OWN_DEVICES
            .iter()
            .any(|device| path.contains(&format!("/{device}/")));
        // Somebody has made the host a router since, such as a Docker engine.
        let overruled = path.starts_with("net/ipv4/")
            && path.ends_with("/forwarding")
            && read(IPV4_FORWARDING)?.as_deref() == Some("1");
        // A device that is gone took its settings along; ours goes next.
        if !own && !overruled && read(&path)?.is_some() {
            write(&path, &value)?;
        }
    }
    Ok(originals.remove(path)?)
}
