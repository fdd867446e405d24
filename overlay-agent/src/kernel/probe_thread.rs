//! Threads that work in a network namespace which ends with them.

use std::{future::Future, io, thread};

/// Runs `work` on a thread and a tokio runtime of its own. The thread may change its network
/// namespace, because it ends with the work.
pub(super) async fn run_on_thread<T, F>(work: impl FnOnce() -> F + Send + 'static) -> io::Result<T>
where
    T: Send + 'static,
    F: Future<Output = T>,
{
    let (sender, receiver) = tokio::sync::oneshot::channel();
    thread::Builder::new().name("probe".into()).spawn(move || {
        let result = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map(|runtime| runtime.block_on(work()));
        // The caller may have given up waiting.
        let _ = sender.send(result);
    })?;
    receiver.await.unwrap_or_else(|_| {
        Err(io::Error::other(
            "the kernel feature probe exited without a result",
        ))
    })
}

/// Moves the calling thread into a network namespace of its own.
pub(crate) fn unshare_network() -> io::Result<()> {
    // SAFETY: the flag concerns the calling thread alone and shares no memory or descriptors anew.
    let result = unsafe { libc::unshare(libc::CLONE_NEWNET) };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
