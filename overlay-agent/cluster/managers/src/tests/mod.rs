//! Tests of several managers in one process, with real stores on disk and TLS over loopback.

mod clocks;
mod failures;
mod harness;
mod membership;
mod retained;
mod rotations;
mod saved;
