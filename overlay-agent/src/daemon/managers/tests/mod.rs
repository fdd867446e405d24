//! Managers in one process: real stores on disk, real TLS on the loopback interface.

mod clocks;
mod failures;
mod harness;
mod membership;
mod rotations;
