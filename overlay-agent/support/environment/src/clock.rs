//! Reads this host's wall clock as an API timestamp.

use std::time::{SystemTime, UNIX_EPOCH};

use overlay_api::Time;
use overlay_primitives::time::Timestamp;

pub fn now() -> Time {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    Time(Timestamp::from_millis(
        u64::try_from(since.as_millis()).unwrap_or(u64::MAX),
    ))
}
