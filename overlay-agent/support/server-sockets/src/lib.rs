//! Listens for the connections of other programs: on a Unix [`socket`] that admits only certain
//! [`caller`]s, or with a small [`http_server`].
pub mod caller;
pub mod http_server;
pub mod socket;
pub mod socket_file;
