//! Reads the log output of BPF programs that were built with the `aya-log` feature.

use std::os::fd::{AsFd as _, OwnedFd};

use aya_log::{EbpfLogger, Error};
use overlay_ebpf::abi::program;
use overlay_syscalls::readiness::watch_readable;
use tokio::io::unix::AsyncFd;

use super::{error::BpfError, pinned::PinnedBpf};

/// Name of aya-log's ring buffer, for use in error messages.
const LOG_MAP: &str = "AYA_LOGS";

/// Reader of the log ring buffer, which all BPF programs of one load share. Each line reaches only
/// one reader.
pub struct LogReader<T> {
    logger: EbpfLogger<T>,
    /// A duplicate of the ring buffer's descriptor.
    readiness: AsyncFd<OwnedFd>,
    /// ID of the program through which the ring buffer was found.
    program: u32,
}

impl<T: log::Log> LogReader<T> {
    /// Opens a reader that forwards log lines to `sink`, including lines that are already buffered.
    /// Must be called within a tokio runtime.
    ///
    /// # Errors
    ///
    /// [`BpfError::NoLogs`] if the programs were built without logging.
    pub fn open(pinned: &PinnedBpf, sink: T) -> Result<Self, BpfError> {
        // Every program references the log map, and this program exists in every data plane.
        let name = program::UNDERLAY_AUDIT;
        let program = pinned.id(name)?;
        let logger =
            EbpfLogger::init_from_id_with_logger(program, sink).map_err(|error| match error {
                Error::MapNotFound => BpfError::NoLogs(pinned.root().to_path_buf()),
                Error::MapError(source) => BpfError::map("open", LOG_MAP)(source),
                Error::ProgramNotFound => BpfError::ConcurrentModification(LOG_MAP),
                Error::ProgramError(source) => BpfError::program("query", name)(source),
            })?;
        let readiness = (logger.as_fd().try_clone_to_owned())
            .and_then(watch_readable)
            .map_err(|source| BpfError::map("wait for", LOG_MAP)(source.into()))?;
        Ok(Self {
            logger,
            readiness,
            program,
        })
    }

    /// Returns whether this reader receives the logs of `pinned`. Programs from a different load
    /// write to a different ring buffer.
    pub fn belongs_to(&self, pinned: &PinnedBpf) -> bool {
        pinned.program_id(program::UNDERLAY_AUDIT) == Some(self.program)
    }

    /// Forwards the buffered lines to the sink, then waits until more are available. Cancel-safe.
    pub async fn flush_and_wait(&mut self) -> Result<(), BpfError> {
        self.logger.flush();
        let mut ready = self
            .readiness
            .readable()
            .await
            .map_err(|source| BpfError::map("wait for", LOG_MAP)(source.into()))?;
        // Readiness is edge-triggered. The next call flushes the buffer again before it waits.
        ready.clear_ready();
        Ok(())
    }
}
