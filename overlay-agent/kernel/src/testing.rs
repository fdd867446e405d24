//! A test helper that isolates a test in its own network namespace.

use crate::probe_thread::unshare_network;

/// Runs `test` in a new network namespace in which every address in 192.0.2.0/24 is local. Requires
/// root.
pub fn in_namespace(test: impl Future<Output = ()> + Send + 'static) {
    let thread = std::thread::spawn(|| {
        unshare_network().expect("creating a network namespace requires root");
        for arguments in ["link set lo up", "route add local 192.0.2.0/24 dev lo"] {
            let thread = std::process::Command::new("ip")
                .args(arguments.split(' '))
                .status();
            assert!(thread.is_ok_and(|status| status.success()), "{arguments}");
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
