//! Reads the kernel's counters of traffic, drops and CPU time.

pub mod container_drops;
pub mod cpu_load;
pub mod drops;
pub mod endpoint_counters;
pub mod load;
