//! Terminal output, logging, configuration and sockets for the overlay binaries.

// This module must come first, so that its macros shadow the standard `print!` family in all other
// modules.
#[macro_use]
pub mod output;

pub mod arguments;
pub mod caller;
pub mod clock;
pub mod file_limit;
pub mod finding;
pub mod http_server;
pub mod log_layer;
pub mod log_targets;
pub mod memory;
pub mod random;
pub mod socket;
pub mod text_file;
