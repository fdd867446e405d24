//! Notifications of changes to a range of keys.

use std::sync::Arc;

use tokio::sync::watch;

use super::{
    call::{Call, Request},
    connection::Connection,
    error::Failure,
    messages::WatchResponse,
};
use crate::EtcdError;

/// The gRPC status code for an error that has only a text.
const UNKNOWN: u32 = 2;

/// A watch on a range of keys. Dropping it cancels the watch.
///
/// A watch does not detect a frozen member by itself. It ends when another call times out.
#[derive(Debug)]
pub struct Watch {
    /// Marked as changed by each event. Holds the reason once the watch has ended.
    end: watch::Receiver<Option<EtcdError>>,
}

impl Watch {
    pub(super) async fn start(
        connection: Arc<Connection>,
        request: Request,
    ) -> Result<Self, Failure> {
        let mut call = Call::start(&connection, request, false).await?;
        if !next_response(&mut call).await?.created {
            return Err(Failure::Malformed("the watch was not confirmed".to_owned()));
        }
        call.remove_deadline();
        let (sender, end) = watch::channel(None);
        tokio::spawn(forward(connection, call, sender));
        Ok(Self { end })
    }

    /// Waits until a key has changed since the previous call. Several changes may cause only one
    /// wake-up. This method is cancel-safe.
    ///
    /// It fails when the watch has ended for any reason, including a failover to another endpoint.
    /// Changes may then have been missed.
    pub async fn changed(&mut self) -> Result<(), EtcdError> {
        let is_closed = self.end.changed().await.is_err();
        let end = self.end.borrow().clone();
        match end {
            Some(error) => Err(error),
            None if is_closed => Err(EtcdError::Unavailable("the watch ended".to_owned())),
            None => Ok(()),
        }
    }
}

/// Reads events as they arrive, so that an owner who is busy does not use up the flow control
/// window of the shared connection.
async fn forward(
    connection: Arc<Connection>,
    mut call: Call,
    sender: watch::Sender<Option<EtcdError>>,
) {
    let failure = loop {
        tokio::select! {
            () = sender.closed() => return,
            () = connection.retired() => {
                break Failure::Interrupted("the watch ended with its connection".to_owned());
            }
            response = next_response(&mut call) => match response {
                Ok(_) => sender.send_modify(|_| {}),
                Err(failure) => break failure,
            },
        }
    };
    let error = match EtcdError::from(failure) {
        EtcdError::Unavailable(cause) => {
            EtcdError::Unavailable(format!("{}: {cause}", connection.url))
        }
        error => error,
    };
    sender.send_replace(Some(error));
}

async fn next_response(call: &mut Call) -> Result<WatchResponse, Failure> {
    match call.next::<WatchResponse>().await? {
        Some(response) if !response.canceled => Ok(response),
        Some(response) if !response.cancel_reason.is_empty() => {
            Err(Failure::from_status(UNKNOWN, &response.cancel_reason))
        }
        // etcd gives no reason if it has compacted events that the watch has not received yet.
        _ => Err(Failure::Interrupted(
            "the server ended the watch".to_owned(),
        )),
    }
}
