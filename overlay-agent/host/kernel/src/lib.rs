//! The agent's interfaces to the Linux kernel, with one module per subsystem or kind of object.
//!
//! [`host::Host`] combines them for the reconciler: [`observe`] reads the kernel state, and
//! [`execute`] applies changes to it.

pub mod audit;
pub mod counters;
pub mod devices;
pub mod execute;
pub mod host;
pub mod modules;
pub mod monitor;
pub mod namespaces;
pub mod netfilter;
pub mod observe;
pub mod polled_state;
pub mod probes;
pub(crate) mod programs;
mod reconcilable;
pub mod removal;
pub mod routing;
pub mod rtnl;
mod sysctl_overrides;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod underlay;
pub mod xfrm;

pub use overlay_loader::{self as bpf, bpf_object};
use overlay_syscalls::netlink_filter;
pub use overlay_syscalls::{ethtool, modprobe, sysctl};
