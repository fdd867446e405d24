//! Limits the time for which a command waits for the store.

use std::time::Duration;

use overlay_primitives::diagnostic::Message;
use tokio::time::timeout;
use zeroize::Zeroizing;

use super::{Object, ObjectStore, Revision, SaveError, StoreFuture};

/// The longest write for which commands wait. The leader commits nothing during that time.
pub(super) const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn delayed_error() -> SaveError {
    SaveError::Unavailable(Message::from(format!(
        "a write of the saved cluster state takes more than {} s",
        WRITE_TIMEOUT.as_secs()
    )))
}

/// A store whose writes of objects fail after [`WRITE_TIMEOUT`]. Such a write can still take effect.
#[derive(Debug)]
pub(super) struct ImpatientStore<'a>(pub &'a dyn ObjectStore);

fn limit(write: StoreFuture<'_, Revision>) -> StoreFuture<'_, Revision> {
    Box::pin(async {
        let written = timeout(WRITE_TIMEOUT, write).await;
        written.unwrap_or_else(|_| Err(delayed_error()))
    })
}

impl ObjectStore for ImpatientStore<'_> {
    fn revision(&self, object: Object) -> StoreFuture<'_, Option<Revision>> {
        self.0.revision(object)
    }

    fn ensure(&self, object: Object) -> StoreFuture<'_, Revision> {
        limit(self.0.ensure(object))
    }

    fn read(&self, object: Object) -> StoreFuture<'_, Option<(Revision, Zeroizing<Vec<u8>>)>> {
        self.0.read(object)
    }

    fn write<'a>(
        &'a self,
        object: Object,
        expected: &'a str,
        content: &'a [u8],
    ) -> StoreFuture<'a, Revision> {
        limit(self.0.write(object, expected, content))
    }

    fn read_intent_log(&self) -> StoreFuture<'_, (Revision, Vec<u8>)> {
        self.0.read_intent_log()
    }

    fn write_intent_log<'a>(&'a self, expected: &'a str, content: &'a [u8]) -> StoreFuture<'a, ()> {
        self.0.write_intent_log(expected, content)
    }
}
