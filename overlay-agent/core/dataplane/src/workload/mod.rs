//! Decides what the agent may still change inside a container after the attach.
//!
//! The inside of a container belongs to its workload. A VPN client deletes the default route, and
//! KubeVirt renames the interface and gives its addresses to a virtual machine. The agent therefore
//! keeps an [`InterfaceRecord`] of its own configuration, and makes two comparisons:
//!
//! - A difference from the container is a [`WorkloadChange`], which is reported and never undone.
//! - A difference from the desired state is the overlay's own change. It applies only to the objects
//!   that are still as the agent left them.
//!
//! The only exception is the routing rules that keep overlay traffic off other interfaces. The agent
//! restores these *leak guards*, and those of a [route selection](crate::objects::route_selection).

mod change;
mod record;
mod report;
#[cfg(test)]
mod tests;

pub use self::{
    change::{FoundInterface, WorkloadChange},
    record::{FoundMtu, InterfaceConfig, InterfaceRecord, PairIdentity, WithheldRoutes},
    report::{deletion_problem, describe, problems},
};
