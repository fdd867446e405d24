//! The decisions behind the diagnostic commands, without I/O. The daemon collects the observations,
//! and the CLI prints the results.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`blocked_senders`] | The local senders whose connections a rule keeps dropping |
//! | [`connectivity`] | The steps and results of `overlay connectivity-test` |
//! | [`finding`] | The problems for alarms and rejected endpoints |
//! | [`history`] | The record of a host's last hour, and the responses about it |
//! | [`lookup`] | The DNS query with which a trace checks a name |
//! | [`overview`] | Cluster-wide queries between nodes |
//! | [`policy_report`] | The API's explanations and summaries of network policies |
//! | [`problem_board`] | The current conditions and failing requests |
//! | [`problem_list`] | Which problems the status hides behind their causes |
//! | [`redaction`] | Secrets in the text of a support bundle |
//! | [`trace`] | The steps and the diagnosis of `overlay trace` |
#![forbid(unsafe_code)]
pub mod blocked_senders;
pub mod connectivity;
pub mod finding;
pub mod history;
pub mod lookup;
pub mod overview;
pub mod policy_report;
pub mod problem_board;
pub mod problem_list;
pub mod redaction;
pub mod rejected_senders;
pub mod trace;
