//! Services: one address and name for many endpoints of a network.
//!
//! | part | says |
//! |---|---|
//! | [`row`] | what the managers store of one |
//! | [`admission`] | which address it gets, and what is refused |
//! | [`backends`] | which endpoints stand behind it, and which of them get new connections |
//! | [`health`] | which nodes of these answer |

pub mod admission;
pub mod backends;
pub mod health;
pub mod row;
