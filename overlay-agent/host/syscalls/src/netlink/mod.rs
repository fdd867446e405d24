//! The framing that all netlink protocols share: requests, responses and attributes.

pub mod query;
pub mod response;
pub mod wire;
