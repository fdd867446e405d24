//! Runs the scenarios of the Kubernetes and Docker Swarm integrations in one process.
//!
//! The agents are real, and so are their Raft logs, gossip, TLS connections and state files. Their
//! kernels and the orchestrator's API are fakes. The clock is paused, so a timeout costs no waiting.
//! [`overlay_tests::contracts`] holds each fake API against the real server.

mod checks;
mod host;
mod kubernetes;
mod request;
mod simulation;
mod swarm;
