//! The arguments, results and errors of the calls to etcd.

/// A key with its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyValue {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub lease: LeaseId,
}

/// Identifies a lease. The default value, 0, means no lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LeaseId(pub i64);

/// A condition of a transaction.
#[derive(Debug, Clone)]
pub enum Condition {
    /// The key does not exist.
    Absent(Vec<u8>),
    /// The key, which is the first field, exists and has the value in the second field.
    ValueIs(Vec<u8>, Vec<u8>),
}

/// A change that a transaction makes.
#[derive(Debug, Clone)]
pub enum Operation {
    /// Sets a key. etcd deletes the key when `lease` ends.
    Put {
        key: Vec<u8>,
        value: Vec<u8>,
        lease: LeaseId,
    },
    /// Deletes the keys in `[start, end)`, or only `start` if `end` is empty.
    Delete { start: Vec<u8>, end: Vec<u8> },
}

/// The reason why a call to etcd failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EtcdError {
    /// No endpoint served the request. A transaction was certainly not applied. The text names each
    /// endpoint with its cause.
    #[error("etcd is unavailable: {0}")]
    Unavailable(String),
    /// A transaction was sent, but no result arrived. etcd may still apply it.
    #[error("etcd did not confirm a write: {0}")]
    OutcomeUnknown(String),
    /// The certificate files are unreadable or invalid, or TLS failed with every endpoint.
    #[error("failed to set up TLS with etcd: {0}")]
    Tls(String),
    /// etcd's access control rejected the request.
    #[error("etcd denied access: {0}")]
    Denied(String),
    /// etcd's database has reached its quota. A member also checks the quota when it applies a
    /// transaction, and then returns this error although the transaction took effect.
    #[error("the etcd database has reached its size quota")]
    NoSpace,
    /// The request exceeds a limit of etcd, or the response exceeds the limit of this client.
    #[error("an etcd request or response exceeds the size limit")]
    TooLarge,
    /// The server rejected the request as invalid, or its response is not a valid etcd response.
    #[error("unexpected response from etcd: {0}")]
    Protocol(String),
}

impl EtcdError {
    /// Returns what the operator should do.
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::Unavailable(_) | Self::OutcomeUnknown(_) => {
                "check with `etcdctl endpoint health` that etcd has a quorum and that this host \
                 can reach it; if etcd has a new address, run `overlay store move` with it"
            }
            Self::Tls(_) => {
                "check the CA file, the client certificate and its key, and that etcd's \
                 certificate is valid for the host in each endpoint"
            }
            Self::Denied(_) => {
                "grant the etcd user in the client certificate's common name read and write access \
                 to the key prefix"
            }
            Self::NoSpace => {
                "free space with `etcdctl compaction` and `etcdctl defrag`, or raise etcd's \
                 `--quota-backend-bytes`, and then run `etcdctl alarm disarm`"
            }
            Self::TooLarge => {
                "set etcd's `--max-request-bytes` and `--max-txn-ops` to at least their defaults"
            }
            Self::Protocol(_) => "check that each endpoint is a client URL of etcd 3.4 or later",
        }
    }
}
