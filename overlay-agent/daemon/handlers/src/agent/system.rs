//! Wrappers for the host's clock and random number generator that return API errors.

use overlay_api::{ApiError, Code};
use overlay_managers::{Clock as _, HostClock, HostRandom, RngSource as _};
use overlay_node_runtime::api_errors as errors;

pub(super) fn now() -> Result<overlay_primitives::time::Timestamp, ApiError> {
    HostClock
        .now()
        .ok_or_else(|| ApiError::new(Code::Internal, "cannot read this host's clock", ""))
}

pub(super) fn rng() -> Result<rand::rngs::StdRng, ApiError> {
    HostRandom.rng().map_err(|error| errors::internal(&error))
}
