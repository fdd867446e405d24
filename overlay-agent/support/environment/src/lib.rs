//! A process's interface to its environment: arguments, input files, terminal output, logs, the
//! clock and resource limits.

// This module must come first, so that its macros shadow the standard `print!` family in all other
// modules.
#[macro_use]
pub mod output;

pub mod arguments;
pub mod clock;
pub mod file_limit;
pub mod log_layer;
pub mod log_targets;
pub mod memory;
pub mod text_file;
pub mod ticks;
