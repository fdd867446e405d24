//! The server for the [local API](overlay_api): HTTP/1.1 over a Unix socket.
//!
//! Access is restricted twice: by the socket's file mode, and by a check of each caller's
//! credentials. A [`Backend`] implements the calls.

mod backend;
mod body;
mod connection;
mod limits;
mod routes;
mod server;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use backend::{ApiFuture, Backend, EventStream};
pub use limits::ApiLimits;
pub use server::ApiServer;
