//! Networks: what the managers store of them, and who may attach.

pub mod networks;
pub mod row;
pub mod rules;
pub mod subnet;
pub mod vnis;
pub mod ways;
