//! The server for the [local API](crate::api): HTTP/1.1 over a Unix socket.
//!
//! Access is restricted twice: by the socket's file mode, and by a check of each caller's
//! credentials. A [`Backend`] implements the calls.

mod backend;
mod body;
mod caller;
mod connection;
mod limits;
mod routes;
mod server;
mod socket;
#[cfg(test)]
pub mod testing;
#[cfg(test)]
mod tests;

pub use backend::{ApiFuture, Backend, EventStream};
pub use caller::{AccessPolicy, PeerCredentials};
pub use limits::ApiLimits;
pub use server::ApiServer;
pub use socket::{Socket, SocketError};
