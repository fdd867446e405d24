//! The format of the copy of the cluster state that the leader saves outside the managers.
//!
//! The copy is a snapshot in the [backup](super::backup) format, and a journal of the commands since
//! that snapshot. The [`Head`] holds the journal and the snapshot's key. The snapshot is cut into
//! chunks, which are in one of two banks. A new snapshot goes into the unused bank, so an interrupted
//! write leaves the copy intact.

use overlay_primitives::time::Timestamp;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{
    backup::{Backup, BackupError, BackupKey},
    command::Command,
    state::LogState,
    view::ViewVersion,
};
use crate::{
    id::ClusterId,
    log::wire::{self, DecodeError},
};

/// Maximum size of a chunk. Kubernetes limits an object's data to 1 MiB.
pub const CHUNK_LEN: usize = 1000 * 1000;
/// Maximum number of chunks in a bank.
pub const MAX_CHUNKS: u8 = 16;
/// The typical size of a journal entry.
const ENTRY_LEN: usize = 150;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    pub cluster: ClusterId,
    /// A version that the writer had reached. A manager with an earlier version must not write.
    pub version: ViewVersion,
    /// A random number, so that every write changes the stored object.
    pub nonce: u64,
    /// `None` if the cluster must not be restored from this copy.
    pub snapshot: Option<Snapshot>,
    /// The commands in the order of the log. The last one may never have been committed.
    pub journal: Vec<(Timestamp, Command)>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub is_in_second_bank: bool,
    /// The size of all chunks together, in bytes.
    pub len: u32,
    pub key: BackupKey,
}

impl Snapshot {
    /// Returns the numbers of the snapshot's chunks. The second bank starts at [`MAX_CHUNKS`].
    pub fn chunks(&self) -> impl Iterator<Item = u8> + use<> {
        let first = u8::from(self.is_in_second_bank) * MAX_CHUNKS;
        (first..first + MAX_CHUNKS).take((self.len as usize).div_ceil(CHUNK_LEN))
    }
}

impl Head {
    const VERSION: u8 = 1;

    /// The result contains secrets.
    pub fn encode(&self) -> Zeroizing<Vec<u8>> {
        wire::encode(Self::VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        wire::decode("saved cluster state", Self::VERSION, CHUNK_LEN, bytes)
    }

    /// Returns whether a new snapshot should replace the journal.
    ///
    /// Each command rewrites the journal, so this limit minimizes the bytes written per command. A
    /// snapshot also deletes the secrets of a retired epoch.
    pub fn is_snapshot_due(&self) -> bool {
        let Some(snapshot) = &self.snapshot else {
            return true;
        };
        let retires = |(_, command): &(_, Command)| matches!(command, Command::RetireEpoch { .. });
        let limit = (2 * ENTRY_LEN)
            .saturating_mul(snapshot.len as usize)
            .isqrt();
        self.journal.iter().any(retires) || self.encode().len() > limit.max(2048)
    }

    /// Returns the saved state. `sealed` is the concatenation of the snapshot's chunks.
    pub fn replay(&self, sealed: &[u8]) -> Result<LogState, BackupError> {
        let snapshot = self.snapshot.as_ref().ok_or(BackupError::Empty)?;
        let mut state = Backup::parse(sealed)?.open(&snapshot.key, Some(self.cluster))?;
        for (at, command) in &self.journal {
            // The journal also contains the commands that the state machine rejects.
            let _rejected = state.apply(*at, command.clone());
        }
        Ok(state)
    }
}

/// Returns whether `command` may be committed only after it is in the journal or in the
/// [intent log](super::intent_log). A takeover would otherwise give the same index or address to a second node.
pub const fn must_be_saved(command: &Command) -> bool {
    matches!(
        command,
        Command::Join { .. } | Command::LeaseBlock { .. } | Command::ClaimBlock { .. }
    )
}
