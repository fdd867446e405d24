//! The agent of the encrypted overlay network, and the `overlay` command.
//!
//! [`overlay_core`] decides, this crate does. [`daemon`] runs a node of the cluster; [`reconciler`] makes the kernel equal
//! to what that wants, by way of [`kernel`]; [`state`] is what is on disk; [`cli`] asks the daemon by [`api`].

// Some methods of the agent have only one caller, the Kubernetes controller.
#![cfg_attr(not(feature = "kubernetes"), allow(dead_code, unused_imports))]

// First: the macros in it replace those of the standard library in all that follows.
#[macro_use]
mod output;

pub mod api;
mod arguments;
pub mod bpf_object;
pub mod cli;
mod clock;
pub mod daemon;
pub mod doctor;
pub mod finding;
mod http_server;
pub mod kernel;
mod log_layer;
pub mod memory;
mod name_list;
pub mod pages;
mod plugin;
pub mod reconciler;
pub mod state;
mod text_file;
