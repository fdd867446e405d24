//! Networks: their replicated state, their attachment rules, and the address blocks that nodes
//! lease in them.

pub mod blocks;
pub mod connectivity;
pub mod edit;
pub mod egress_default;
pub mod floating;
pub mod growth;
pub mod networks;
pub mod origin;
pub mod pool;
pub mod retained_encryption;
pub mod row;
pub mod rules;
pub mod subnets;
pub mod vnis;
