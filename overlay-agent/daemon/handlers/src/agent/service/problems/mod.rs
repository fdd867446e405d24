//! Detects the problems of services.

pub(crate) mod connection_shortages;
pub(crate) mod empty_services;
