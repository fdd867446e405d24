//! The decisions behind the diagnostic commands, without I/O. The daemon collects the observations,
//! and the CLI prints the results.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`connectivity`] | The steps and results of `overlay connectivity-test` |
//! | [`finding`] | A problem that some part of the agent has found |
//! | [`history`] | The record of a host's last hour, and the responses about it |
//! | [`lookup`] | The DNS query with which a trace checks a name |
//! | [`overview`] | Cluster-wide queries between nodes |
//! | [`policy_report`] | The API's explanations and summaries of network policies |
//! | [`redaction`] | Secrets in the text of a support bundle |
//! | [`trace`] | The steps and the diagnosis of `overlay trace` |
#![forbid(unsafe_code)]
pub mod connectivity;
pub mod finding;
pub mod history;
pub mod lookup;
pub mod overview;
pub mod policy_report;
pub mod redaction;
pub mod trace;
