//! Assembles the `overlay-agent` daemon from the workspace's crates, and offers the client of its
//! local [`api`].
//!
//! `docs/development/architecture.md` has a diagram of the crates.

// These macros replace the standard `print!` family.
#[macro_use]
extern crate overlay_environment;

pub mod command;
mod daemon;
#[cfg(test)]
#[path = "../../tests/src/docs.rs"]
mod docs;
#[cfg(test)]
mod tests;

pub use overlay_api as api;
