//! Decisions that are derived from Kubernetes objects: the overlay's [`members`] with their
//! [`admission`], the [`services`] that the BPF programs handle, an estimate
//! of the [`service_cidr`], and each agent's [`health`] with the resulting Node [`conditions`].
//! For network policies, [`pods`] matches endpoints to pods, and [`policy_tracker`] follows the
//! NetworkPolicies. [`policy_overflows`] and [`policy_events`] report those that cannot be enforced.
//! [`pod_repair`] and [`pod_events`] handle the running pods that have lost an interface.
//! [`node_marks`] recognizes the overlay's labels, annotation and condition on a Node.
//! [`routes`] converts the configured routes into rows.
//!
//! The controller converts the objects to the plain structs of these modules, which perform no I/O.

mod address_claims;
pub mod admission;
pub mod conditions;
pub mod health;
#[cfg(test)]
mod listing_tests;
pub mod members;
pub mod node_marks;
pub mod pod_events;
pub mod pod_repair;
pub mod pods;
pub mod policy_events;
pub mod policy_overflows;
pub mod policy_tracker;
pub mod routes;
pub mod service_cidr;
pub mod service_tracker;
pub mod services;
pub mod takeover;

/// The namespace and the name of a Kubernetes object.
pub type NamespacedName = (String, String);
