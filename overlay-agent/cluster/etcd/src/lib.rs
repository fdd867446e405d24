//! A client for the part of the etcd v3 API that managers use. It supports etcd 3.4 and 3.5.
//!
//! All calls share one connection. If the endpoint of that connection fails, a call continues with
//! the next endpoint, and tries each endpoint at most once. A transaction continues only if etcd
//! has certainly not applied it.

mod call;
mod connection;
mod endpoints;
mod error;
pub mod grpc;
mod messages;
#[cfg(test)]
mod test_server;
#[cfg(test)]
mod tests;
mod tls;
mod types;
mod watch;

use std::{sync::Arc, time::Duration};

use overlay_cluster::replicated::store::EtcdLocation;

use self::{
    call::Request,
    endpoints::{Endpoints, Retry},
    error::Failure,
};
pub use self::{
    types::{Condition, EtcdError, KeyValue, LeaseId, Operation},
    watch::Watch,
};

/// A client of one etcd cluster. Clones share the connection.
#[derive(Clone)]
pub struct EtcdClient {
    endpoints: Arc<Endpoints>,
}

impl EtcdClient {
    /// Performs no I/O. Keys are absolute, so the location's prefix is ignored.
    pub fn new(location: &EtcdLocation) -> Self {
        Self {
            endpoints: Arc::new(Endpoints::new(location)),
        }
    }

    async fn unary<Response: prost::Message + Default>(
        &self,
        method: &'static str,
        request: &impl prost::Message,
        retry: Retry,
    ) -> Result<Response, Failure> {
        let request = Request::new(method, request)?;
        let attempt = |connection| call::unary::<Response>(connection, request.clone());
        self.endpoints.run(retry, attempt).await
    }

    /// Returns the keys in `[start, end)` in key order, or only `start` if `end` is empty. The read
    /// is linearizable. It returns at most `limit` keys, and a `limit` of 0 means no limit.
    pub async fn range(
        &self,
        start: &[u8],
        end: &[u8],
        limit: u32,
    ) -> Result<Vec<KeyValue>, EtcdError> {
        let request = messages::RangeRequest {
            key: start.to_vec(),
            range_end: end.to_vec(),
            limit: limit.into(),
        };
        let response: messages::RangeResponse =
            self.unary("KV/Range", &request, Retry::Always).await?;
        Ok(response.kvs.into_iter().map(KeyValue::from).collect())
    }

    /// Applies `operations` atomically if all `conditions` hold, and returns whether it did. The
    /// result is also `false` if an operation refers to a lease that has ended.
    ///
    /// After [`EtcdError::OutcomeUnknown`] and [`EtcdError::NoSpace`], the operations may have been
    /// applied.
    pub async fn txn(
        &self,
        conditions: &[Condition],
        operations: &[Operation],
    ) -> Result<bool, EtcdError> {
        let request = messages::TxnRequest {
            compare: conditions.iter().map(Into::into).collect(),
            success: operations.iter().map(Into::into).collect(),
        };
        let response: Result<messages::TxnResponse, Failure> =
            self.unary("KV/Txn", &request, Retry::IfNotApplied).await;
        match response {
            Ok(response) => Ok(response.succeeded),
            Err(Failure::LeaseNotFound) => Ok(false),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Creates a lease. `ttl` is rounded up to whole seconds, and etcd may raise it to its minimum.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<LeaseId, EtcdError> {
        let request = messages::LeaseGrantRequest {
            ttl: i64::try_from(ttl.as_millis().div_ceil(1000)).unwrap_or(i64::MAX),
        };
        // A retry can leave an extra lease behind, which has no keys and expires.
        let response: messages::LeaseResponse = self
            .unary("Lease/LeaseGrant", &request, Retry::Always)
            .await?;
        match response.id {
            0 => Err(EtcdError::Protocol("the new lease has no ID".to_owned())),
            id => Ok(LeaseId(id)),
        }
    }

    /// Renews `lease` and returns its remaining TTL, or `None` if the lease has expired or does not
    /// exist.
    pub async fn renew_lease(&self, lease: LeaseId) -> Result<Option<Duration>, EtcdError> {
        let request = messages::LeaseRequest { id: lease.0 };
        // This method is a stream, but etcd ends it after one response if the client sends only one
        // request.
        let response: Result<messages::LeaseResponse, Failure> = self
            .unary("Lease/LeaseKeepAlive", &request, Retry::Always)
            .await;
        match response {
            Ok(response) if response.ttl > 0 => {
                Ok(Some(Duration::from_secs(response.ttl.unsigned_abs())))
            }
            Ok(_) | Err(Failure::LeaseNotFound) => Ok(None),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Ends `lease`, which deletes its keys. A lease that does not exist is not an error.
    pub async fn revoke_lease(&self, lease: LeaseId) -> Result<(), EtcdError> {
        let request = messages::LeaseRequest { id: lease.0 };
        let response: Result<(), Failure> = self
            .unary("Lease/LeaseRevoke", &request, Retry::Always)
            .await;
        match response {
            Ok(()) | Err(Failure::LeaseNotFound) => Ok(()),
            Err(failure) => Err(failure.into()),
        }
    }

    /// Watches `[start, end)` from the current revision on. Returns when etcd has confirmed the
    /// watch.
    pub async fn watch(&self, start: &[u8], end: &[u8]) -> Result<Watch, EtcdError> {
        let request = messages::WatchRequest {
            create_request: Some(messages::KeyRange {
                key: start.to_vec(),
                range_end: end.to_vec(),
            }),
        };
        let request = Request::new("Watch/Watch", &request)?;
        let attempt = |connection| Watch::start(connection, request.clone());
        Ok(self.endpoints.run(Retry::Always, attempt).await?)
    }

    /// Returns whether the NOSPACE alarm is active. etcd writes each such query to its Raft log.
    pub async fn is_full(&self) -> Result<bool, EtcdError> {
        // An empty request lists all alarms.
        let response: messages::AlarmResponse =
            self.unary("Maintenance/Alarm", &(), Retry::Always).await?;
        let mut alarms = response.alarms.iter();
        Ok(alarms.any(|member| member.alarm == messages::ALARM_NOSPACE))
    }
}
