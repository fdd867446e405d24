//! Wrappers for the host's clock and random number generator that return API errors.

use super::errors;
use crate::{
    api::{ApiError, Code},
    daemon::managers::{Clock as _, HostClock, HostRandom, RngSource as _},
};

pub(super) fn now() -> Result<overlay_core::time::Timestamp, ApiError> {
    HostClock
        .now()
        .ok_or_else(|| ApiError::new(Code::Internal, "cannot read this host's clock", ""))
}

pub(super) fn rng() -> Result<rand::rngs::StdRng, ApiError> {
    HostRandom.rng().map_err(|error| errors::internal(&error))
}
