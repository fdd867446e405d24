//! The protobuf messages of etcd's `rpc.proto` and `kv.proto`, with only the fields that the client
//! uses.
//!
//! A member of a `oneof` is declared as an optional field, which has the same encoding.

use prost::Message;

use super::{Condition, KeyValue, LeaseId, Operation};

/// `AlarmType.NOSPACE`.
pub(super) const ALARM_NOSPACE: i32 = 1;
/// `Compare.CompareTarget.CREATE`.
const TARGET_CREATE: i32 = 1;
/// `Compare.CompareTarget.VALUE`.
const TARGET_VALUE: i32 = 3;

#[derive(Clone, PartialEq, Message)]
pub(super) struct RangeRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub range_end: Vec<u8>,
    #[prost(int64, tag = "3")]
    pub limit: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    pub kvs: Vec<StoredKey>,
}

/// `mvccpb.KeyValue`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct StoredKey {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "5")]
    pub value: Vec<u8>,
    #[prost(int64, tag = "6")]
    pub lease: i64,
}

impl From<StoredKey> for KeyValue {
    fn from(StoredKey { key, value, lease }: StoredKey) -> Self {
        let lease = LeaseId(lease);
        Self { key, value, lease }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    pub compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    pub success: Vec<RequestOp>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct TxnResponse {
    #[prost(bool, tag = "2")]
    pub succeeded: bool,
}

/// A test for equality, which is the default of the omitted `result` field.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Compare {
    #[prost(int32, tag = "2")]
    pub target: i32,
    #[prost(bytes = "vec", tag = "3")]
    pub key: Vec<u8>,
    #[prost(int64, optional, tag = "5")]
    pub create_revision: Option<i64>,
    #[prost(bytes = "vec", optional, tag = "7")]
    pub value: Option<Vec<u8>>,
}

impl From<&Condition> for Compare {
    fn from(condition: &Condition) -> Self {
        match condition {
            Condition::Absent(key) => Self {
                target: TARGET_CREATE,
                key: key.clone(),
                create_revision: Some(0),
                value: None,
            },
            Condition::ValueIs(key, value) => Self {
                target: TARGET_VALUE,
                key: key.clone(),
                create_revision: None,
                value: Some(value.clone()),
            },
        }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct RequestOp {
    #[prost(message, optional, tag = "2")]
    pub request_put: Option<PutRequest>,
    #[prost(message, optional, tag = "3")]
    pub request_delete_range: Option<KeyRange>,
}

impl From<&Operation> for RequestOp {
    fn from(operation: &Operation) -> Self {
        match operation.clone() {
            Operation::Put { key, value, lease } => Self {
                request_put: Some(PutRequest {
                    key,
                    value,
                    lease: lease.0,
                }),
                request_delete_range: None,
            },
            Operation::Delete { start, end } => Self {
                request_put: None,
                request_delete_range: Some(KeyRange {
                    key: start,
                    range_end: end,
                }),
            },
        }
    }
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct PutRequest {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub value: Vec<u8>,
    #[prost(int64, tag = "3")]
    pub lease: i64,
}

/// `DeleteRangeRequest` and `WatchCreateRequest`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct KeyRange {
    #[prost(bytes = "vec", tag = "1")]
    pub key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub range_end: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct LeaseGrantRequest {
    /// In seconds.
    #[prost(int64, tag = "1")]
    pub ttl: i64,
}

/// `LeaseKeepAliveRequest` and `LeaseRevokeRequest`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct LeaseRequest {
    #[prost(int64, tag = "1")]
    pub id: i64,
}

/// `LeaseGrantResponse` and `LeaseKeepAliveResponse`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct LeaseResponse {
    #[prost(int64, tag = "2")]
    pub id: i64,
    /// In seconds.
    #[prost(int64, tag = "3")]
    pub ttl: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WatchRequest {
    #[prost(message, optional, tag = "1")]
    pub create_request: Option<KeyRange>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct WatchResponse {
    #[prost(bool, tag = "3")]
    pub created: bool,
    #[prost(bool, tag = "4")]
    pub canceled: bool,
    #[prost(string, tag = "6")]
    pub cancel_reason: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct AlarmResponse {
    #[prost(message, repeated, tag = "2")]
    pub alarms: Vec<AlarmMember>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct AlarmMember {
    #[prost(int32, tag = "2")]
    pub alarm: i32,
}
