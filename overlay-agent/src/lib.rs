//! The agent of the encrypted overlay network, and the `overlay` command.
//!
//! [`overlay_core`] contains the decision logic, and this crate performs the I/O:
//!
//! - [`daemon`] runs a node of the cluster.
//! - [`reconciler`] applies the desired state to the kernel through [`kernel`].
//! - [`state`] stores files on disk.
//! - [`cli`] implements the `overlay` command, which calls the daemon through [`api`].

// Some methods of the agent have only one caller, the Kubernetes controller.
#![cfg_attr(not(feature = "kubernetes"), allow(dead_code, unused_imports))]

// This module must come first, so that its macros shadow the standard `print!` family in all other
// modules.
#[macro_use]
mod output;

pub mod api;
mod arguments;
pub mod bpf_object;
pub mod cli;
mod clock;
pub mod daemon;
#[cfg(test)]
#[path = "../../tests/src/docs.rs"]
mod docs;
pub mod doctor;
pub mod file_limit;
pub mod finding;
mod http_server;
pub mod kernel;
mod log_layer;
pub mod memory;
pub mod pages;
mod plugin;
mod random;
pub mod reconciler;
pub mod state;
mod text_file;
