//! A test helper that isolates a test in its own network namespace.

use std::process::Command;

use rustix::mount::{FsOpenFlags, fsconfig_create, fsopen};

use crate::probes::probe_thread::unshare_network;

/// Runs `test` in a new network namespace in which every address in 192.0.2.0/24 is local. Skips
/// the test if the process lacks the privileges or `ip`.
pub fn in_namespace(test: impl Future<Output = ()> + Send + 'static) {
    let thread = std::thread::spawn(|| {
        // Root in a user namespace can create network namespaces, but cannot use BPF.
        let bpf = fsopen("bpf", FsOpenFlags::FSOPEN_CLOEXEC).and_then(fsconfig_create);
        if bpf.is_err() || unshare_network().is_err() {
            return println!("SKIPPED: this process may not create network namespaces or use BPF");
        }
        for arguments in ["link set lo up", "route add local 192.0.2.0/24 dev lo"] {
            let Ok(status) = Command::new("ip").args(arguments.split(' ')).status() else {
                return println!("SKIPPED: ip is not installed");
            };
            assert!(status.success(), "{arguments}");
        }
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build();
        runtime.expect("a runtime").block_on(test);
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}
