//! The subcommands of `overlay dataplane`, which work without an agent.

pub(crate) mod apply;
pub(crate) mod clear;
pub(crate) mod events;
pub(crate) mod keygen;
pub(crate) mod load;
#[cfg_attr(not(feature = "aya-log"), path = "no_log.rs")]
pub(crate) mod log;
pub(crate) mod report;
pub(crate) mod show;
pub(crate) mod verify;
pub(crate) mod watch;
