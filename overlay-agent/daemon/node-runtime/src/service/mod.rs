//! Follows the backends of services.

pub(crate) mod backends;
pub(crate) mod drains;
