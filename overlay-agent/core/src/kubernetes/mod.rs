//! Decisions that follow from Kubernetes objects: the [`members`] of the overlay with their [`admission`] and
//! [`evictions`], and the [`services`] that the BPF programs handle.
//!
//! The agent converts the objects to the plain structs of these modules, so this crate needs no Kubernetes library.

pub mod admission;
pub mod evictions;
pub mod members;
pub mod service_cidr;
pub mod services;

/// Namespace and name of an object.
pub type NamespacedName = (String, String);
