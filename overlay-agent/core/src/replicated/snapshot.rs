//! The encoded state, for a manager that is far behind and for backups.

use zeroize::Zeroizing;

use super::state::LogState;
use crate::cluster::{
    log::wire::{self, DecodeError},
    rows::log::Rows,
};

/// The version of a state that has never had rows.
const VERSION: u8 = 1;
/// The version of a state with its rows.
const VERSION_WITH_ROWS: u8 = 2;

/// Longest snapshot in bytes. A state at all its limits has about 170 MiB.
pub const MAX_LEN: usize = 256 * 1024 * 1024;

impl LogState {
    /// The whole state, secrets included: a version and postcard. Equal states give equal bytes.
    pub fn encode(&self) -> Zeroizing<Vec<u8>> {
        match self.cluster() {
            Some(cluster) if cluster.has_had_rows() => {
                wire::encode(VERSION_WITH_ROWS, &(self, cluster.rows()))
            }
            _ => wire::encode(VERSION, self),
        }
    }

    /// Decodes a state, and checks that commands can produce it.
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
