//! Replays a recorded Raft log to check that every release reaches the same state after each
//! command.
//!
//! A release needs its own recorded log only if it adds commands. To record a log with the state
//! hashes of another release, run
//! `OVERLAY_LOG=/tmp/new.log cargo test -p overlay-control --lib write_log -- --ignored` in the
//! current checkout. Then run the same command with `rehash_log` in a checkout of the other
//! release. Up to 0.5, the crate is `overlay-core`.

#![allow(clippy::disallowed_methods, reason = "logs are files")]

use overlay_cluster::replicated::{
    command::Command,
    fixtures::{initial_state, now},
    random_commands::{command, steps},
    state::LogState,
};
use overlay_primitives::time::Timestamp;
use proptest::{
    strategy::{Strategy as _, ValueTree as _},
    test_runner::TestRunner,
};
use sha2::{Digest as _, Sha256};

use crate::prepare::{PreparedCommand, prepare};

/// A log entry: the command's time in milliseconds, the encoded command, and a hash prefix of the
/// resulting state.
type Entry = (u64, Vec<u8>, [u8; 8]);

/// A Raft log with the state hashes that release 0.2.0 (commit 97ed0f9) computed for it.
const RECORDED_LOG: &[u8] = include_bytes!("replay/0.2.0.log");

fn state_hash(state: &LogState) -> [u8; 8] {
    let hash = Sha256::digest(&*state.encode());
    *hash.first_chunk().expect("32 bytes")
}

#[test]
fn replaying_a_recorded_raft_log_gives_the_states_of_earlier_releases() {
    let log: Vec<Entry> = postcard::from_bytes(RECORDED_LOG).expect("a log");
    assert!(log.len() > 500);
    let mut state = LogState::default();
    let mut accepted = 0;
    for (number, (at, bytes, expected)) in log.iter().enumerate() {
        let command = Command::decode(bytes).expect("a command");
        let text = format!("{number}: {command:?}");
        let outcome = state.apply(Timestamp::from_millis(*at), command);
        accepted += usize::from(outcome.is_ok());
        assert_eq!(state_hash(&state), *expected, "{text}: {outcome:?}");
    }
    assert!(accepted > 200, "{accepted} commands were accepted");
}

/// Returns the path of the file that `write_log` and `rehash_log` write.
fn log_path() -> String {
    std::env::var("OVERLAY_LOG").expect("OVERLAY_LOG is a path")
}

/// Generates a new log, with the state hashes that this release computes.
#[test]
#[ignore = "writes to the path in OVERLAY_LOG"]
fn write_log() {
    let mut runner = TestRunner::deterministic();
    let mut log: Vec<Entry> = Vec::new();
    let mut state = LogState::default();
    let mut record = |state: &mut LogState, at: Timestamp, command: Command| {
        let bytes = command.encode().to_vec();
        let _outcome = state.apply(at, command);
        log.push((at.as_millis(), bytes, state_hash(state)));
    };
    record(
        &mut state,
        now(0),
        overlay_cluster::replicated::fixtures::genesis(),
    );
    assert_eq!(state, initial_state());
    let mut seconds = 0_i64;
    let mut fresh = 10;
    while fresh < 60 {
        let some = steps().new_tree(&mut runner).expect("steps").current();
        for (passed, step) in some {
            seconds = (seconds + i64::from(passed)).max(0);
            let at = now(seconds.unsigned_abs());
            let cluster = state.cluster().expect("a cluster");
            let command = command(cluster, &step, fresh);
            // Some commands go through `prepare`, so that the log also contains the commands that
            // this release's leaders write.
            let commands = match prepare(cluster, command.clone(), &Default::default()) {
                Ok(PreparedCommand::Write(commands)) if seconds % 2 == 0 => commands,
                _ => vec![command],
            };
            for command in commands {
                record(&mut state, at, command);
            }
        }
        fresh += 2;
    }
    std::fs::write(log_path(), postcard::to_vec(&log).expect("encodes")).expect("writes");
}

/// Replaces the state hashes in a log that a later release wrote with the hashes that this release
/// computes.
#[test]
#[ignore = "changes the file in OVERLAY_LOG"]
fn rehash_log() {
    let log = std::fs::read(log_path()).expect("reads");
    let mut log: Vec<Entry> = postcard::from_bytes(&log).expect("a log");
    let mut state = LogState::default();
    for (at, bytes, expected) in &mut log {
        let command = Command::decode(bytes).expect("a command of this release");
        let _outcome = state.apply(Timestamp::from_millis(*at), command);
        *expected = state_hash(&state);
    }
    std::fs::write(log_path(), postcard::to_vec(&log).expect("encodes")).expect("writes");
}
