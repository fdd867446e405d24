//! The attachments and map entries of the BPF programs.

pub(crate) mod attachments;
pub(crate) mod map_entries;
pub(crate) mod xdp_rejections;
