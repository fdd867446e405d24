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
mod watch;

use std::{sync::Arc, time::Duration};

use overlay_cluster::replicated::store::EtcdLocation;
use overlay_managers::etcd::api::{
    Condition, EtcdApi, EtcdError, EtcdFuture, EtcdWatch, KeyValue, LeaseId, Operation,
};

use self::{
    call::Request,
    endpoints::{Endpoints, Retry},
    error::Failure,
    watch::Watch,
};

/// Creates a client without any I/O.
pub fn connect(location: &EtcdLocation) -> Arc<dyn EtcdApi> {
    Arc::new(EtcdClient::new(location))
}

/// A client of one etcd cluster. Clones share the connection.
#[derive(Clone)]
struct EtcdClient {
    endpoints: Arc<Endpoints>,
}

impl EtcdClient {
    /// Keys are absolute, so the location's prefix is ignored.
    fn new(location: &EtcdLocation) -> Self {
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
}

impl EtcdApi for EtcdClient {
    fn range<'a>(
        &'a self,
        start: &'a [u8],
        end: &'a [u8],
        limit: u32,
    ) -> EtcdFuture<'a, Vec<KeyValue>> {
        Box::pin(async move {
            let request = messages::RangeRequest {
                key: start.to_vec(),
                range_end: end.to_vec(),
                limit: limit.into(),
            };
            let response: messages::RangeResponse =
                self.unary("KV/Range", &request, Retry::Always).await?;
            Ok(response.kvs.into_iter().map(KeyValue::from).collect())
        })
    }

    fn txn<'a>(
        &'a self,
        conditions: &'a [Condition],
        operations: &'a [Operation],
    ) -> EtcdFuture<'a, bool> {
        Box::pin(async move {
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
        })
    }

    fn grant_lease(&self, ttl: Duration) -> EtcdFuture<'_, LeaseId> {
        Box::pin(async move {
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
        })
    }

    fn renew_lease(&self, lease: LeaseId) -> EtcdFuture<'_, Option<Duration>> {
        Box::pin(async move {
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
        })
    }

    fn revoke_lease(&self, lease: LeaseId) -> EtcdFuture<'_, ()> {
        Box::pin(async move {
            let request = messages::LeaseRequest { id: lease.0 };
            let response: Result<(), Failure> = self
                .unary("Lease/LeaseRevoke", &request, Retry::Always)
                .await;
            match response {
                Ok(()) | Err(Failure::LeaseNotFound) => Ok(()),
                Err(failure) => Err(failure.into()),
            }
        })
    }

    fn watch<'a>(&'a self, start: &'a [u8], end: &'a [u8]) -> EtcdFuture<'a, Box<dyn EtcdWatch>> {
        Box::pin(async move {
            let request = messages::WatchRequest {
                create_request: Some(messages::KeyRange {
                    key: start.to_vec(),
                    range_end: end.to_vec(),
                }),
            };
            let request = Request::new("Watch/Watch", &request)?;
            let attempt = |connection| Watch::start(connection, request.clone());
            let watch = self.endpoints.run(Retry::Always, attempt).await?;
            Ok(Box::new(watch) as Box<dyn EtcdWatch>)
        })
    }

    fn is_full(&self) -> EtcdFuture<'_, bool> {
        Box::pin(async move {
            // An empty request lists all alarms.
            let response: messages::AlarmResponse =
                self.unary("Maintenance/Alarm", &(), Retry::Always).await?;
            let mut alarms = response.alarms.iter();
            Ok(alarms.any(|member| member.alarm == messages::ALARM_NOSPACE))
        })
    }
}
