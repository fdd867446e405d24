//! Computes the steps that bring a node's kernel in line with its desired data plane.
//!
//! The stages, in order:
//!
//! 1. The [`desired`] data plane comes from the cluster state or from a [`file`](mod@file).
//! 2. [`validate`] checks it for contradictions.
//! 3. [`compile`] combines it with the [`underlay`] state to derive the kernel [`objects`]. It
//!    recompiles only the objects whose inputs have changed.
//! 4. [`admit`] removes the SAs that would reuse a key.
//! 5. [`diff`] computes the ordered [`step`]s, which obey the safety rules in [`guard`].
//! 6. [`reconcile`] executes the steps in [`batch`]es.
//! 7. [`drift`] detects later changes by other software, with the help of [`audit`]s.
//!
//! Tables that grow with the cluster are [`shared_map`](overlay_primitives::shared_map)s. The hidden endpoints
//! that monitor the data path are defined in [`probes`].
#![forbid(unsafe_code)]

// Code that the unit tests share with the fuzz targets refers to this crate by its name.
#[cfg(test)]
extern crate self as overlay_dataplane;

pub mod admit;
pub mod audit;
pub mod batch;
pub mod chained;
pub mod check_priority;
pub mod cluster_ips;
pub mod compile;
pub mod cpu_steering;
pub mod desired;
pub mod diff;
#[cfg(test)]
#[path = "../../../../tests/src/docs.rs"]
mod docs;
pub mod drift;
pub mod dropped;
pub mod endpoint_name;
pub mod engine_bridge;
pub mod esp_offload;
pub mod file;
pub mod firewall;
pub mod guard;
pub mod key_id;
pub mod load;
pub mod loopback;
pub mod map_growth;
pub mod mtu;
pub mod objects;
pub mod path;
pub mod path_mtu;
pub mod peer_usage;
pub mod probes;
pub mod problem;
pub mod reconcile;
pub mod routing;
pub mod stale_routes;
pub mod stand_in;
pub mod steering_state;
pub mod step;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod underlay;
pub mod unreachable;
pub mod uplinks;
pub mod validate;
pub mod workload;
