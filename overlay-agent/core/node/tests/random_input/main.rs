//! Runs the fuzz targets of the crates in `overlay-agent/core` on a fixed set of inputs.
//!
//! Each module tests one group of targets. Its `targets.rs` is also compiled into the fuzzer in `tests/fuzz`.

#[path = "../../../../../tests/fuzz/harness/crypto_rng.rs"]
mod crypto_rng;
#[path = "../../../../../tests/fuzz/harness/mod.rs"]
mod harness;

mod control;
mod gossip;
mod identity;
mod log;
mod rotation;
mod text;
