//! Enters containers' network namespaces, and manages the objects in them.

pub mod dns_redirect;
pub mod ingress_filter;
pub mod interception;
pub mod listeners;
pub mod netns;
pub mod netns_sandbox;
pub mod netns_worker;
