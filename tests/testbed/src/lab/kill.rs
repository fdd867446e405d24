//! Kills a child process without crashing user-mode Linux.
//!
//! User-mode Linux 6.12 panics if a process gets SIGKILL while it is in `fork`
//! (docs/development/guest-kernels.md). SIGSTOP lets a `fork` finish, so in user-mode Linux the
//! process is stopped first. Other kernels get SIGKILL alone.
//!
//! An interrupted `dup_mmap` (kernel/fork.c) marks the first memory area that it has not copied with
//! `XA_ZERO_ENTRY`, which is `0x406`. When the kernel frees the incomplete address space,
//! `flush_tlb_mm` (arch/um/kernel/tlb.c) treats the marker as a pointer. The fix in the kernel is to
//! end that loop at an entry for which `xa_is_zero` is true. Linux 6.1 and 7.2 did not panic.

use std::{
    fs, io,
    process::{Child, ExitStatus},
    thread,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

/// A process that has not stopped after this time is killed anyway.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Kills `child` with SIGKILL, unless it has exited, and returns its exit status.
pub fn kill(child: &mut Child) -> io::Result<ExitStatus> {
    if is_user_mode_linux() && child.try_wait()?.is_none() {
        let _exited = stop(Pid::from_child(child));
    }
    child.kill()?;
    child.wait()
}

pub(super) fn is_user_mode_linux() -> bool {
    fs::read_to_string("/proc/sys/kernel/osrelease").is_ok_and(|release| release.contains("-uml"))
}

/// Sends SIGSTOP, and waits until all threads of the child have stopped or the child has exited.
fn stop(child: Pid) -> io::Result<()> {
    kill_process(child, Signal::STOP)?;
    let options = WaitIdOptions::STOPPED
        | WaitIdOptions::EXITED
        | WaitIdOptions::NOHANG
        | WaitIdOptions::NOWAIT;
    let deadline = Instant::now() + STOP_TIMEOUT;
    while waitid(WaitId::Pid(child), options)?.is_none() && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}
