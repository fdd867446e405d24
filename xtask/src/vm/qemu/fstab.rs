//! Tables of what a guest in QEMU mounts to get at this machine's files, for `mount -a -T`. Order counts.

/// What a shell needs to work at all.
pub const EARLY: &str = "\
proc /proc proc defaults 0 0
sysfs /sys sysfs defaults 0 0
devtmpfs /dev devtmpfs defaults 0 0
";

/// The host's root, and the memory that takes the guest's changes.
pub const HOST_ROOT: &str = "\
root /host virtiofs ro 0 0
tmpfs /above tmpfs defaults 0 0
";

/// The guest's root. `switch_root` moves /dev, /proc and /sys there. `/run/host` is for bind mounts of what
/// a tmpfs covers.
pub const GUEST_ROOT: &str = "\
overlay /new overlay lowerdir=/host,upperdir=/above/upper,workdir=/above/work 0 0
tmpfs /new/run tmpfs mode=755 0 0
/host /new/run/host none bind,ro,X-mount.mkdir 0 0
";
