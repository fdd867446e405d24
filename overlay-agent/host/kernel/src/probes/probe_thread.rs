//! Helpers for running code in a temporary network namespace on a short-lived thread.

use std::{future::Future, io, thread};

/// Runs `work` on a dedicated thread with its own tokio runtime. `work` may change the thread's
/// network namespace, because the thread exits afterwards.
pub async fn run_on_thread<T, F>(work: impl FnOnce() -> F + Send + 'static) -> io::Result<T>
where
    T: Send + 'static,
    F: Future<Output = T>,
{
    run_on_named_thread("probe", work).await
}

/// Like [`run_on_thread`], but the thread gets `name`.
pub async fn run_on_named_thread<T, F>(
    name: &'static str,
    work: impl FnOnce() -> F + Send + 'static,
) -> io::Result<T>
where
    T: Send + 'static,
    F: Future<Output = T>,
{
    let (sender, receiver) = tokio::sync::oneshot::channel();
    thread::Builder::new().name(name.into()).spawn(move || {
        let result = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map(|runtime| runtime.block_on(work()));
        // Sending fails only if the caller has stopped waiting for the result.
        let _ = sender.send(result);
    })?;
    receiver.await.unwrap_or_else(|_| {
        Err(io::Error::other(format!(
            "the {name} thread exited without a result"
        )))
    })
}

/// Moves the calling thread into a new, empty network namespace.
pub fn unshare_network() -> io::Result<()> {
    // SAFETY: `CLONE_NEWNET` affects only the calling thread, and does not change how memory or
    // file descriptors are shared.
    let result = unsafe { libc::unshare(libc::CLONE_NEWNET) };
    if result == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
