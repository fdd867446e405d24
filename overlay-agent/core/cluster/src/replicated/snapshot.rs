//! The snapshot encoding of the replicated state, used for backups and for managers that are too
//! far behind to replay the Raft log.

use zeroize::Zeroizing;

use super::state::LogState;
use crate::{
    log::wire::{self, DecodeError},
    rows::log::Rows,
};

/// The format version of a snapshot without rows, which older releases can read.
const VERSION: u8 = 1;
/// The format version of a snapshot that includes rows.
const VERSION_WITH_ROWS: u8 = 2;

/// Maximum size of a snapshot in bytes. A state that reaches every limit takes about 170 MiB.
pub const MAX_LEN: usize = 256 * 1024 * 1024;

impl LogState {
    /// Encodes the whole state, including secrets, as a version byte followed by postcard data.
    /// Equal states produce identical bytes.
    pub fn encode(&self) -> Zeroizing<Vec<u8>> {
        match self.cluster() {
            Some(cluster) if cluster.has_had_rows() => {
                wire::encode(VERSION_WITH_ROWS, &(self, cluster.rows()))
            }
            _ => wire::encode(VERSION, self),
        }
    }

    /// Decodes a snapshot, and checks that the state satisfies all invariants.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let what = "Raft snapshot";
        let state: Self = if bytes.first() == Some(&VERSION_WITH_ROWS) {
            let (state, rows): (Self, Rows) =
                wire::decode(what, VERSION_WITH_ROWS, MAX_LEN, bytes)?;
            state.with_rows(rows)
        } else {
            wire::decode(what, VERSION, MAX_LEN, bytes)?
        };
        match state.find_inconsistency() {
            None => Ok(state),
            Some(fault) => Err(DecodeError::Inconsistent { what, fault }),
        }
    }
}
