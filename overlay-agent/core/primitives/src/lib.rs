//! Value types that all overlay crates share: addresses, time, secrets and diagnostics.
#![forbid(unsafe_code)]

pub mod address;
pub mod counts;
pub mod diagnostic;
pub mod ownership;
pub mod secret;
pub mod shared_map;
pub mod text;
pub mod time;
pub mod token_bucket;
