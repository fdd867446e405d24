//! Reads and changes the nftables ruleset over netlink, with the messages of
//! [`overlay_nftables`].
//!
//! The kernel does all the work inside the system calls. Queries take no lock. A transaction waits
//! for the transactions of other processes, and so does closing a netfilter socket. Closing also
//! waits for an RCU grace period if objects were just deleted (`nft_rcv_nl_event`,
//! net/netfilter/nf_tables_api.c). [`Nftables`] therefore keeps its socket open, and uses it only on
//! tokio's blocking threads.

mod hint;
mod socket;
mod tables;

use std::{io, sync::Arc, time::Duration};

use overlay_nftables::{Batch, Component};
use overlay_primitives::diagnostic::REMEDY;
use tokio::{runtime::Handle, sync::Mutex, task::spawn_blocking, time::timeout};

use self::hint::hint;
pub use self::{hint::module, socket::NftablesSocket, tables::TableSnapshot};

/// Maximum duration of one [`Nftables::run`]. A full resync of kube-proxy in a large cluster blocks
/// other transactions for several seconds.
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum NftablesError {
    #[error("cannot use the nftables netlink socket: {0}")]
    Socket(#[from] io::Error),
    /// The kernel rejected a query, or one change and with it the whole batch.
    #[error("nftables failed to {action}: {}{}", io::Error::from_raw_os_error(*.errno), hint(.components, *.errno))]
    Rejected {
        action: String,
        /// The optional parts of nftables that the request needs.
        components: Vec<Component>,
        errno: i32,
    },
    #[error("cannot read the nftables ruleset, because another program keeps changing it")]
    Interrupted,
    #[error(
        "the nftables table inet {0} has none of the overlay's objects, and the overlay needs its \
         name{REMEDY}rename the table in your firewall's configuration, or delete it (`nft delete \
         table inet {0}`)"
    )]
    ForeignTable(&'static str),
    #[error(
        "nftables did not respond within {} s{REMEDY}look for a program that is loading a very \
         large ruleset",
        TIMEOUT.as_secs()
    )]
    Timeout,
}

impl NftablesError {
    /// Returns the error number if the kernel rejected the request.
    pub const fn errno(&self) -> Option<i32> {
        match self {
            Self::Rejected { errno, .. } => Some(*errno),
            _ => None,
        }
    }

    /// Returns whether a table, chain or rule does not exist.
    pub fn is_not_found(&self) -> bool {
        self.errno() == Some(libc::ENOENT)
    }
}

/// An asynchronous connection to nftables. It stays in the network namespace of the thread that
/// uses it first.
#[derive(Debug, Default)]
pub struct Nftables(Arc<Mutex<Option<NftablesSocket>>>);

impl Nftables {
    /// Runs `work` on a blocking thread. Calls run in order, even after one of them has timed out.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&NftablesSocket) -> Result<T, NftablesError> + Send + 'static,
    ) -> Result<T, NftablesError> {
        let run = async {
            let mut slot = self.0.clone().lock_owned().await;
            // Open the socket here, because the blocking thread may be in another namespace.
            let socket = match slot.take() {
                Some(socket) => socket,
                None => NftablesSocket::open()?,
            };
            let task = spawn_blocking(move || work(slot.insert(socket)));
            task.await.map_err(io::Error::other)?
        };
        let result = timeout(TIMEOUT, run).await;
        result.unwrap_or(Err(NftablesError::Timeout))
    }

    /// Returns `false` if the kernel has no nftables, or if this process may not use it. Other
    /// errors can be temporary, so they do not count.
    pub async fn is_available(&self) -> bool {
        let errno = match self.run(NftablesSocket::generation).await {
            Err(NftablesError::Socket(error)) => error.raw_os_error(),
            Err(error) => error.errno(),
            Ok(_) => None,
        };
        !matches!(
            errno,
            Some(
                libc::EPROTONOSUPPORT
                    | libc::EINVAL
                    | libc::EOPNOTSUPP
                    | libc::EPERM
                    | libc::EACCES
            )
        )
    }

    /// Applies the batch in one transaction.
    pub async fn commit(&self, batch: Batch) -> Result<(), NftablesError> {
        if batch.is_empty() {
            return Ok(());
        }
        self.run(move |socket| socket.commit(&batch)).await
    }
}

impl Drop for Nftables {
    fn drop(&mut self) {
        let socket = self.0.try_lock().ok().and_then(|mut slot| slot.take());
        if let (Some(socket), Ok(runtime)) = (socket, Handle::try_current()) {
            runtime.spawn_blocking(move || drop(socket));
        }
    }
}
