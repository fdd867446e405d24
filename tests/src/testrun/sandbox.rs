//! A private network namespace and BPF file system with the devices, routes and neighbours that
//! [`super::fixture`] refers to.
//!
//! The file system disappears with its thread. No test changes the network namespace, so all
//! sandboxes of a process share one.

use std::{
    fs,
    io::Write as _,
    os::fd::AsFd as _,
    panic,
    process::{Command, Stdio},
    sync::LazyLock,
    thread,
};

use rustix::{
    mount::{MountFlags, MountPropagationFlags, mount, mount_change},
    thread::{UnshareFlags, move_into_link_name_space, unshare_unsafe},
};

/// The `ip` commands that create the devices. The ifindexes match [`super::fixture::device`]. The
/// container side of an endpoint has the host side's ifindex plus 100.
const DEVICE_COMMANDS: &str = "\
link set lo up
link add name plain-a index 11 type veth peer name plain-a-in index 111
link add name plain-b index 12 type veth peer name plain-b-in index 112
link add name secret-a index 13 type veth peer name secret-a-in index 113
link add name secret-b index 14 type veth peer name secret-b-in index 114
link add name ovl-hop index 31 type veth peer name ovl-in index 32
link add name ovl-xfrm index 33 type veth peer name ovl-xfrm-in index 133
link add name underlay index 41 address 02:00:00:00:00:01 type veth peer name wire index 42
link set plain-a up
link set plain-a-in up
link set plain-b up
link set plain-b-in up
link set secret-a up
link set secret-a-in up
link set secret-b up
link set secret-b-in up
link set ovl-hop up
link set ovl-in address 02:6f:76:6c:00:01
link set ovl-in up
link set ovl-xfrm up
link set ovl-xfrm-in up
link set underlay up
link set wire up
";

/// The `ip` commands that add addresses, routes and neighbours. The route MTUs are locked, because
/// the forwarding lookup of the BPF programs ignores unlocked MTUs unless path MTU discovery set
/// them (`ip_mtu_from_fib_result`).
const ADDRESS_COMMANDS: &str = "\
addr add 192.0.2.1/24 dev underlay
addr add 2001:db8::1/64 dev underlay nodad
neigh replace 192.0.2.2 lladdr 02:00:00:00:00:02 dev underlay nud permanent
neigh replace 2001:db8::3 lladdr 02:00:00:00:00:03 dev underlay nud permanent
route add 192.0.2.50/32 dev underlay mtu lock 1300
route add 2001:db8::50/128 dev underlay mtu lock 1400
neigh replace 192.0.2.50 lladdr 02:00:00:00:00:02 dev underlay nud permanent
neigh replace 2001:db8::50 lladdr 02:00:00:00:00:03 dev underlay nud permanent
";

/// Runs `work` on a new thread inside a sandbox. Without root privileges, `work` runs without
/// a sandbox.
pub fn run<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    thread::scope(|scope| {
        let thread = scope.spawn(|| {
            if rustix::process::geteuid().is_root() {
                build();
            }
            work()
        });
        match thread.join() {
            Ok(value) => value,
            Err(panic) => panic::resume_unwind(panic),
        }
    })
}

fn build() {
    static NETWORK: LazyLock<fs::File> = LazyLock::new(create_network);
    move_into_link_name_space(NETWORK.as_fd(), None).expect("the network namespace is entered");
    // SAFETY: this flag does not unshare the file descriptor table.
    unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.expect("a mount namespace of our own");
    // Make the mounts private, so that the test's pins disappear with its thread.
    mount_change(
        "/",
        MountPropagationFlags::PRIVATE | MountPropagationFlags::REC,
    )
    .expect("mounts of our own");
    mount(
        "bpf",
        "/sys/fs/bpf",
        "bpf",
        MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC,
        None,
    )
    .expect("a BPF file system of our own");
}

/// Moves the calling thread into a new network namespace with the devices, and returns the namespace.
fn create_network() -> fs::File {
    // SAFETY: this flag does not unshare the file descriptor table.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.expect("a network namespace of our own");
    // Disable IPv6 by default, so that the kernel's neighbour discovery does not appear in
    // captures.
    sysctl("ipv6/conf/default/disable_ipv6", "1");
    ip_batch(DEVICE_COMMANDS);
    sysctl("ipv6/conf/underlay/disable_ipv6", "0");
    sysctl("ipv6/conf/ovl-in/disable_ipv6", "0");
    // The BPF FIB lookup requires forwarding to be enabled on the ingress device.
    sysctl("ipv4/conf/ovl-in/forwarding", "1");
    sysctl("ipv6/conf/ovl-in/forwarding", "1");
    ip_batch(ADDRESS_COMMANDS);
    fs::File::open("/proc/thread-self/ns/net").expect("the network namespace is opened")
}

fn sysctl(name: &str, value: &str) {
    let path = format!("/proc/sys/net/{name}");
    fs::write(&path, value).unwrap_or_else(|error| panic!("write {value} to {path}: {error}"));
}

/// Runs `ip` commands, one per line, in the calling thread's network namespace.
pub fn ip_batch(lines: &str) {
    let mut child = Command::new("ip")
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .spawn()
        .expect("`ip` starts");
    child
        .stdin
        .take()
        .expect("piped")
        .write_all(lines.as_bytes())
        .expect("`ip` reads");
    let status = child.wait().expect("`ip` exits");
    assert!(status.success(), "`ip -batch` exited with {status}");
}
