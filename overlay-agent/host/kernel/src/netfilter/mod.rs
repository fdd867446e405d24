//! Connection tracking, the flowtable, and the host's state for the crate `firewall`.

pub mod conntrack;
pub(crate) mod egress;
pub mod flow_lease;
pub(crate) mod flow_state;
pub(crate) mod gateway_table;
pub(crate) mod loopback;
