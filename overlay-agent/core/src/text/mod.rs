//! Text that people write and text that others see.
//!
//! - [`encoding`]: from the bytes of a file to its text, however an editor saved it
//! - [`mistake`]: why a refused value looks right and is not
//! - [`parse_error`]: what a parser says of a value, in words
//! - [`subnet`]: subnets as people write them
//! - [`visible`]: no terminal acts on what it prints

pub mod encoding;
pub mod mistake;
pub mod parse_error;
pub mod subnet;
pub mod visible;
