//! The fstab files with which a QEMU guest mounts the host's root file system during boot.
//! `mount -a -T` processes the entries in order, so their order matters.

/// The pseudo file systems that the init script needs first.
pub const EARLY: &str = "\
proc /proc proc defaults 0 0
sysfs /sys sysfs defaults 0 0
devtmpfs /dev devtmpfs defaults 0 0
";

/// The host's root file system, and the tmpfs that stores the guest's changes to it.
pub const HOST_ROOT: &str = "\
root /host virtiofs ro 0 0
tmpfs /above tmpfs defaults 0 0
";

/// The guest's writable root overlay. `switch_root` moves `/dev`, `/proc` and `/sys` into it.
/// `/run/host` exposes the host's root, so that directories hidden by a tmpfs can be bind-mounted.
pub const GUEST_ROOT: &str = "\
overlay /new overlay lowerdir=/host,upperdir=/above/upper,workdir=/above/work 0 0
tmpfs /new/run tmpfs mode=755 0 0
/host /new/run/host none bind,ro,X-mount.mkdir 0 0
";
