//! Requests between managers about the store.

use overlay_primitives::diagnostic::Message;
use serde::{Deserialize, Serialize};

use super::{
    EtcdLocation,
    key::{Recipient, StoreKey},
};
use crate::replicated::view::ViewVersion;

/// Maximum length of an encoded request or response in bytes.
pub const MAX_LEN: usize = 16 << 10;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreRequest {
    /// Requests the newest version of the cluster state that the manager has seen.
    Version,
    /// Requests the current store key.
    Key,
    /// Asks whether the manager has completed `moves` moves, and can reach the next store.
    CheckMove {
        moves: u32,
        target: Option<EtcdLocation>,
    },
    /// Asks the leader to move the cluster state. `recipient` is used only for a move from Raft.
    Move {
        target: Option<EtcdLocation>,
        recipient: Recipient,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum StoreResponse {
    Version(ViewVersion),
    Key(Box<StoreKey>),
    Done,
    Failed(Message),
}
