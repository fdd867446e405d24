//! Installs the CNI plugin, and keeps the pods' endpoints up to date.

pub(crate) mod new_pods;
pub(crate) mod pod_events;
pub(crate) mod pod_labels;
pub(crate) mod pod_repair;
pub(crate) mod pods;
