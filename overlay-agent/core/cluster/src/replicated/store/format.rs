//! The values that hold the cluster state in etcd: one head, one snapshot in chunks, and the log
//! entries since that snapshot.
//!
//! Every value is encrypted with the store key. The head contains a hash chain over the chunks and
//! one over the entries, so it authenticates the whole state and the order of its commands.

use std::collections::BTreeSet;

use overlay_primitives::time::Timestamp;
use rand::CryptoRng;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use sha2::{Digest as _, Sha256};
use zeroize::Zeroizing;

use super::key::{StoreKey, WrappedKey};
use crate::{
    identity::seal::SealKind,
    log::wire,
    replicated::{command::Command, state::LogState},
};

const VERSION: u8 = 1;
/// Maximum size of a value in bytes. etcd limits a request to 1.5 MiB by default.
const MAX_VALUE_LEN: usize = 1 << 20;
const CHUNK_LEN: usize = 512 << 10;
/// A log entry takes no further command once its commands have this many bytes.
pub const ENTRY_FILL: usize = 256 << 10;

/// A snapshot is due after this many entries, unless it is much larger than they are.
const ENTRIES_PER_SNAPSHOT: u64 = 1000;
/// A snapshot is always due when the entries have this many bytes.
const MAX_LOG_LEN: u64 = 32 << 20;

/// The commands of one log entry, each with the time at which the leader proposed it.
pub type Batch = Vec<(Timestamp, Command)>;

/// A value in etcd is malformed, or failed authentication.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the {0} is missing, or was modified or replaced")]
pub struct Tampered(pub &'static str);

/// A position in the log. The hash covers all earlier entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Position {
    pub index: u64,
    hash: [u8; 32],
}

impl Position {
    /// Returns the position that follows this one if the next value is `sealed`.
    pub fn after(self, sealed: &[u8]) -> Self {
        let hash = Sha256::new().chain_update(self.hash).chain_update(sealed);
        Self {
            index: self.index.saturating_add(1),
            hash: hash.finalize().into(),
        }
    }
}

/// Describes the current snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Snapshot {
    /// A random number that is part of the chunks' keys, so that a writer never touches the chunks
    /// of another snapshot.
    pub id: u64,
    /// The last log entry that the snapshot includes.
    pub position: Position,
    /// The number of chunks, and the hash chain over them.
    pub chunks: Position,
    pub len: u64,
}

/// The root of the state in etcd. Every change replaces it with a compare-and-swap.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Head {
    /// The value of [`super::StoreRow::moves`] while this store is in use.
    pub moves: u32,
    pub last: Position,
    /// The total size of the log entries in bytes.
    pub log_len: u64,
    pub snapshot: Snapshot,
    /// The indexes of the managers that may know the store key.
    pub key_holders: BTreeSet<u64>,
}

/// A [`Head`] as etcd stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedHead {
    /// Not authenticated until [`Self::open`] succeeds.
    pub key: WrappedKey,
    sealed: Vec<u8>,
}

fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T, Tampered> {
    wire::decode(what, VERSION, MAX_VALUE_LEN, bytes).map_err(|_| Tampered(what))
}

impl SealedHead {
    pub fn parse(bytes: &[u8]) -> Result<Self, Tampered> {
        decode("head", bytes)
    }

    pub fn open(&self, key: &StoreKey) -> Result<Head, Tampered> {
        let plain = key.open(SealKind::EtcdHead, 0, &self.sealed);
        let plain = plain.filter(|_| self.key == *key.wrapped());
        decode("head", &plain.ok_or(Tampered("head"))?)
    }
}

impl Head {
    pub fn seal(&self, key: &StoreKey, rng: &mut impl CryptoRng) -> Vec<u8> {
        let head = SealedHead {
            key: key.wrapped().clone(),
            sealed: key.seal(SealKind::EtcdHead, 0, &wire::encode(VERSION, self), rng),
        };
        wire::encode(VERSION, &head).to_vec()
    }

    /// Adds a log entry to this head, and returns the entry's value.
    pub fn append(&mut self, key: &StoreKey, batch: &Batch, rng: &mut impl CryptoRng) -> Vec<u8> {
        let plain = wire::encode(VERSION, batch);
        let sealed = key.seal(SealKind::EtcdEntry, self.last.index + 1, &plain, rng);
        self.last = self.last.after(&sealed);
        self.log_len += sealed.len() as u64;
        sealed
    }

    /// Makes `state` the snapshot at this head's position, and returns the chunks' values.
    pub fn take_snapshot(
        &mut self,
        key: &StoreKey,
        state: &LogState,
        rng: &mut impl CryptoRng,
    ) -> Vec<Vec<u8>> {
        let plain = state.encode();
        let chunks: Vec<_> = (plain.chunks(CHUNK_LEN).zip(0..))
            .map(|(chunk, number)| key.seal(SealKind::EtcdChunk, number, chunk, rng))
            .collect();
        self.snapshot = Snapshot {
            id: rng.next_u64(),
            position: self.last,
            chunks: chain(Position::default(), &chunks),
            len: plain.len() as u64,
        };
        self.log_len = 0;
        chunks
    }

    /// Returns whether the log should be replaced by a snapshot. A large snapshot waits for a larger
    /// log, so that the bytes written stay proportional to the changes.
    pub const fn is_snapshot_due(&self) -> bool {
        let entries = self.last.index - self.snapshot.position.index;
        let is_worthwhile =
            entries >= ENTRIES_PER_SNAPSHOT && self.log_len * 4 >= self.snapshot.len;
        is_worthwhile || self.log_len >= MAX_LOG_LEN
    }

    pub fn open_snapshot(&self, key: &StoreKey, chunks: &[Vec<u8>]) -> Result<LogState, Tampered> {
        let tampered = Tampered("snapshot");
        if chain(Position::default(), chunks) != self.snapshot.chunks {
            return Err(tampered);
        }
        // Allocate once, because a reallocation would leave copies of secrets in memory.
        let mut plain = Zeroizing::new(Vec::with_capacity(chunks.iter().map(Vec::len).sum()));
        for (chunk, number) in chunks.iter().zip(0..) {
            let chunk = key.open(SealKind::EtcdChunk, number, chunk);
            plain.extend_from_slice(&chunk.ok_or(tampered)?);
        }
        LogState::decode(&plain).map_err(|_| tampered)
    }

    /// Decrypts the commands of `entries`, which must lead from `from` to this head.
    pub fn open_entries(
        &self,
        key: &StoreKey,
        from: Position,
        entries: &[Vec<u8>],
    ) -> Result<Batch, Tampered> {
        let tampered = Tampered("log");
        if chain(from, entries) != self.last {
            return Err(tampered);
        }
        let mut commands = Batch::new();
        for (entry, index) in entries.iter().zip(from.index + 1..) {
            let plain = key.open(SealKind::EtcdEntry, index, entry);
            commands.extend(decode::<Batch>("log", &plain.ok_or(tampered)?)?);
        }
        Ok(commands)
    }
}

fn chain(from: Position, values: &[Vec<u8>]) -> Position {
    (values.iter()).fold(from, |position, value| position.after(value))
}
