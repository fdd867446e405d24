//! Removes a data plane's BPF programs, links and maps from the kernel.

use std::{os::fd::AsFd as _, path::Path, time::Duration};

use super::{
    attach::{removal_order, remove_link},
    clsact,
    error::BpfError,
    hook,
    lock::PinLock,
    netlink::Netlink,
    pin_root::{self, PinRoot},
    sys,
};

/// How long to wait for another process that is changing the data plane.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Detaches all programs of the data plane pinned at `root` and removes all pins. This includes
/// pins of another ABI version, of an interrupted load, and of mismatched maps. Does nothing if no
/// data plane exists.
///
/// Links are detached in all network namespaces, but clsact filters (before Linux 6.6) only in the
/// current one. The clsact qdisc stays, because other software may use it and an empty one has no
/// effect.
pub fn clear(root: &Path) -> Result<(), BpfError> {
    let lock = PinLock::acquire(root, LOCK_TIMEOUT)?;
    clear_locked(root, lock)
}

pub(super) fn clear_locked(root: &Path, lock: PinLock) -> Result<(), BpfError> {
    PinRoot::new(root).check_owner()?;
    let versions = pin_root::version_dirs(root)?;
    let mut links = Vec::new();
    for version in &versions {
        links.extend(pin_root::list_dir(&version.path().join("links"))?);
    }
    links.sort_by_key(|path| removal_order(program_name_from_pin(path)));
    for path in links {
        let link =
            sys::object_get(&path).map_err(BpfError::pin("open the pinned BPF object", &path))?;
        remove_link(link.as_fd(), &path)?;
    }

    let mut netlink = Netlink::open().map_err(BpfError::netlink("open an rtnetlink socket"))?;
    let mut filters = clsact::list(&mut netlink)?;
    filters.sort_by_key(|attached| removal_order(hook::name(attached.program)));
    for attached in filters {
        let device = format!("ifindex {}", attached.ifindex);
        clsact::detach(&mut netlink, attached.program, attached.ifindex, &device)?;
    }

    versions.iter().try_for_each(pin_root::remove_version)?;
    pin_root::remove_if_empty(root)?;
    lock.remove()
}

/// Extracts the program name from a link's pin path: `underlay_audit-17` gives `underlay_audit`.
fn program_name_from_pin(path: &Path) -> &str {
    path.file_name()
        .and_then(|name| name.to_str())
        .and_then(|name| name.rsplit_once('-'))
        .map_or("", |(program, _)| program)
}
