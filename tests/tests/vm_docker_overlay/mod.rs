//! Compares the driver `ovl:latest` with Docker's own overlay driver. Each test deploys a stack file
//! from `stacks/` once with each driver, and both must produce the expected results.
//!
//! The comparisons run with unencrypted and with encrypted networks.
//!
//! Docker's driver needs IPVS, so these tests run in the guest kernel `ipvs`.

mod scenarios;
mod swarm;
