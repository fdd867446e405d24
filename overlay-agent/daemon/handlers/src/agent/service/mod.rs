//! Manages services and their published ports.

pub mod api;
pub(crate) mod drains;
pub(crate) mod ingress;
pub(crate) mod problems;
