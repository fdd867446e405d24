//! Helpers for parsing user input and for displaying untrusted text.
//!
//! - [`encoding`]: decodes text files regardless of byte-order mark and line endings
//! - [`mistake`]: finds hard-to-see mistakes in a rejected value
//! - [`name_list`]: shortens long lists of names in messages
//! - [`parse_error`]: turns TOML and JSON parser errors into helpful messages
//! - [`subnet`]: parses subnets in CIDR notation strictly
//! - [`visible`]: escapes the characters that a terminal would interpret

mod conversions;
pub mod encoding;
pub mod mistake;
pub mod name_list;
pub mod parse_error;
pub mod subnet;
pub mod visible;

pub const HEX_DIGITS: [u8; 16] = *b"0123456789abcdef";
