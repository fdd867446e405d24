//! Manages XFRM states (SAs) and policies over netlink.
//!
//! This module encodes its own requests to protect the keys, which appear in both requests and SA
//! dumps. The `xfrmnetlink` crate prints whole requests in its errors and does not zeroize its
//! buffers. Here, keys are held only in memory that is zeroized, and `NETLINK_CAP_ACK` stops the
//! kernel from echoing requests in error responses.

use std::{collections::BTreeMap, fs, io, net::IpAddr};

use libc::NETLINK_XFRM;
use netlink_packet_xfrm::{UserPolicyDefault, constants as nl};
use overlay_dataplane::{
    desired::{DataPlaneSettings, Keying},
    objects::{Objects, Policy, PolicyAction, PolicyKey, StateKey, StateMode, XfrmState},
};
use overlay_primitives::{diagnostic::REMEDY, ownership::Owned, shared_map::SharedMap};
use overlay_syscalls::netlink::wire::{Request, Truncated};
use tokio::sync::Mutex;

use self::{
    dumped::Dumped,
    socket::{NetlinkRequestError, NetlinkSocket},
};
pub use self::{
    foreign::{ConflictSeverity, ForeignXfrmObject},
    states::Usage,
};

mod dumped;
mod foreign;
mod policies;
pub(super) mod socket;
mod states;

type Policies = SharedMap<PolicyKey, Policy>;
type States = SharedMap<StateKey, XfrmState>;

/// The values that distinguish the overlay's XFRM objects from those of other software.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ownership {
    /// The reqid of all the overlay's SAs and policy templates.
    pub reqid: u32,
    /// The priority of the overlay's block policies.
    pub block_priority: u32,
    /// The priority of the overlay's encryption policies.
    pub policy_priority: u32,
    /// The UDP destination port that the overlay's block policies match.
    pub port: u16,
    /// The `if_id` of the overlay's XFRM interface.
    pub if_id: u32,
}

impl Ownership {
    pub fn from_settings(settings: &DataPlaneSettings) -> Self {
        Self {
            reqid: settings.reqid,
            block_priority: settings.block_priority,
            policy_priority: settings.policy_priority,
            port: settings.port,
            if_id: settings.if_id,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum XfrmError {
    #[error(
        "cannot open an XFRM netlink socket: {0} (this requires CAP_NET_ADMIN and a kernel with \
         CONFIG_XFRM_USER, which is the module xfrm_user)"
    )]
    Open(#[source] io::Error),
    #[error("XFRM netlink socket error: {0}")]
    Socket(#[source] io::Error),
    /// The kernel rejected the request. `message` is the text of its extended ACK.
    #[error("cannot {action}: {errno}{}{}", parenthesize(.message), hint(.errno))]
    Kernel {
        action: String,
        errno: io::Error,
        message: Option<String>,
    },
    #[error("cannot parse {what} from the kernel: {reason}")]
    Malformed { what: &'static str, reason: String },
    /// An SA whose key this process does not know cannot be installed.
    #[error(
        "SA {0} is missing from the kernel and cannot be reinstalled because its key is \
         unknown{REMEDY}give this pair of nodes new keys in a new slot"
    )]
    KeyUnknown(StateKey),
    #[error(
        "SA {0} already exists with a different key or different parameters{REMEDY}delete the \
         existing SA first"
    )]
    StateExists(StateKey),
    #[error(
        "an XFRM policy of other software has the same selector as the overlay's policy \
         ({0}){REMEDY}remove the other policy (see `ip xfrm policy`)"
    )]
    PolicyExists(PolicyKey),
    #[error("a replay window of {0} packets is out of range{REMEDY}use a value from 1 to 4096")]
    ReplayWindow(u32),
    #[error(
        "cannot create {0}: the agent computed an invalid configuration for it; please report this bug"
    )]
    InvalidConfig(String),
    #[error("the kernel's list of XFRM objects kept changing while it was being read")]
    DumpInterrupted,
    #[error("cannot read {path}: {error} (the kernel needs CONFIG_XFRM_STATISTICS)")]
    Statistics {
        path: &'static str,
        error: io::Error,
    },
}

impl From<Truncated> for XfrmError {
    fn from(Truncated(what): Truncated) -> Self {
        malformed(what, "the data is truncated")
    }
}

fn malformed(what: &'static str, reason: impl ToString) -> XfrmError {
    XfrmError::Malformed {
        what,
        reason: reason.to_string(),
    }
}

fn parenthesize(message: &Option<String>) -> String {
    message
        .as_ref()
        .map_or_else(String::new, |message| format!(" ({message})"))
}

fn hint(errno: &io::Error) -> &'static str {
    match errno.raw_os_error() {
        Some(libc::EPERM) => "; this requires CAP_NET_ADMIN in this network namespace",
        Some(libc::EPROTONOSUPPORT | libc::EOPNOTSUPP) => {
            "; the kernel does not support ESP (modules esp4 and esp6) or the requested IPsec \
             mode"
        }
        Some(libc::ENOSYS | libc::ENOENT) => {
            "; the kernel does not support the cipher rfc4106(gcm(aes))"
        }
        _ => "",
    }
}

/// A connection to the XFRM database of the network namespace in which it was opened.
#[derive(Debug)]
pub struct Handle {
    ownership: Ownership,
    /// The values of earlier data planes, whose objects this connection may delete too.
    earlier: Vec<Ownership>,
    port: u32,
    socket: Mutex<NetlinkSocket>,
}

impl Handle {
    /// Opens a connection in the calling thread's namespace; needs a tokio runtime.
    pub fn open(ownership: Ownership) -> Result<Self, XfrmError> {
        let socket = NetlinkSocket::open(NETLINK_XFRM).map_err(XfrmError::Open)?;
        Ok(Self {
            ownership,
            earlier: Vec::new(),
            port: socket.port,
            socket: Mutex::new(socket),
        })
    }

    /// Lets this connection delete the objects that were created with the values in `earlier`.
    pub(super) fn inheriting(self, earlier: Vec<Ownership>) -> Self {
        Self { earlier, ..self }
    }

    /// Checks an object against the current and the earlier values.
    fn claim<T>(&self, object: T) -> Option<Owned<T>>
    where
        T: for<'a> overlay_primitives::ownership::Ownership<Evidence<'a> = &'a Ownership>,
    {
        let mut result = Owned::check(object, &self.ownership);
        for earlier in &self.earlier {
            result = result.or_else(|object| Owned::check(object, earlier));
        }
        result.ok()
    }

    /// Returns the netlink port ID that identifies this connection's changes in notifications.
    pub const fn port(&self) -> u32 {
        self.port
    }

    /// Returns the overlay's outbound policies.
    pub async fn observe_policies(&self) -> Result<BTreeMap<PolicyKey, Policy>, XfrmError> {
        let all = self.observe_policies_reusing(&Policies::new()).await?;
        Ok(all.iter().map(|(key, policy)| (*key, *policy)).collect())
    }

    /// Returns the overlay's SAs, without their keys. Larval SAs, which have no key yet, are
    /// omitted, because they are either replaced by an installed SA or expire.
    pub async fn observe_states(&self) -> Result<BTreeMap<StateKey, XfrmState>, XfrmError> {
        let all = self.observe_states_reusing(&States::new()).await?;
        Ok(all
            .iter()
            .map(|(key, state)| (*key, state.clone()))
            .collect())
    }

    /// Like [`Self::observe_policies`], but shares the unchanged policies with `known`.
    pub async fn observe_policies_reusing(&self, known: &Policies) -> Result<Policies, XfrmError> {
        let own = |found: policies::KernelPolicy| {
            Some(Dumped::new(known, found.to_own_policy(&self.ownership)?))
        };
        let all = self.dump_policies(own).await?;
        Ok(dumped::into_table(known, all, |duplicate| {
            duplicate.action = PolicyAction::Other
        }))
    }

    /// Like [`Self::observe_states`], but shares the unchanged SAs with `known`.
    pub async fn observe_states_reusing(&self, known: &States) -> Result<States, XfrmError> {
        let own = |found: states::KernelSa| {
            Some(Dumped::new(known, found.to_own_state(&self.ownership)?))
        };
        let all = self.dump_states(own).await?;
        Ok(dumped::into_table(known, all, |duplicate| {
            duplicate.mode = StateMode::Other
        }))
    }

    /// Returns the usage counters of the overlay's SAs.
    pub async fn state_usage(&self) -> Result<BTreeMap<StateKey, Usage>, XfrmError> {
        let all = self
            .map_state_usage(|key, usage| Some((key, usage)))
            .await?;
        Ok(all.into_iter().collect())
    }

    /// Passes the usage counters of each of the overlay's SAs through `filter_map`.
    pub async fn map_state_usage<T>(
        &self,
        filter_map: impl Fn(StateKey, Usage) -> Option<T>,
    ) -> Result<Vec<T>, XfrmError> {
        self.dump_states(|found| filter_map(found.to_own_state(&self.ownership)?.0, found.usage))
            .await
    }

    /// Returns other software's XFRM policies and SAs that can affect overlay traffic.
    pub async fn find_conflicts(
        &self,
        vteps: &[IpAddr],
    ) -> Result<Vec<ForeignXfrmObject>, XfrmError> {
        let policy = |found| foreign::check_policy(&self.ownership, vteps, &found);
        let mut all = self.dump_policies(policy).await?;
        let state = |found| foreign::check_state(&self.ownership, &found);
        all.extend(self.dump_states(state).await?);
        if let Some(defaults) = self.default_policies().await? {
            all.extend(foreign::check_defaults(defaults));
        }
        Ok(all)
    }

    /// Returns the namespace's default XFRM policies, or `None` if the kernel does not support them
    /// (before Linux 5.14).
    async fn default_policies(&self) -> Result<Option<UserPolicyDefault>, XfrmError> {
        let mut socket = self.socket.lock().await;
        let request = Request::new(nl::XFRM_MSG_GETDEFAULT, 0, &UserPolicyDefault::default());
        let parse = |body: &[u8]| {
            let what = "the default XFRM policies";
            UserPolicyDefault::parse(body).map_err(|error| malformed(what, error))
        };
        match socket.get(request, parse).await {
            Ok(defaults) => Ok(Some(defaults)),
            Err(NetlinkRequestError::Kernel(error))
                if error.raw_os_error() == Some(libc::EINVAL) =>
            {
                Ok(None)
            }
            Err(refusal) => Err(refusal.into_error(|| "query the default XFRM policies".into())),
        }
    }

    /// Dumps all policies and passes each through `filter_map`.
    async fn dump_policies<T>(
        &self,
        mut filter_map: impl FnMut(policies::KernelPolicy) -> Option<T>,
    ) -> Result<Vec<T>, XfrmError> {
        let mut socket = self.socket.lock().await;
        let parse = |body: &[u8]| Ok(filter_map(policies::KernelPolicy::parse(body)?));
        socket.dump(nl::XFRM_MSG_GETPOLICY, parse).await
    }

    /// Dumps all SAs and passes each through `filter_map`.
    async fn dump_states<T>(
        &self,
        mut filter_map: impl FnMut(states::KernelSa) -> Option<T>,
    ) -> Result<Vec<T>, XfrmError> {
        let mut socket = self.socket.lock().await;
        let parse = |body: &[u8]| Ok(filter_map(states::KernelSa::parse(body)?));
        socket.dump(nl::XFRM_MSG_GETSA, parse).await
    }

    /// Installs an SA; see [`Self::add_states`].
    pub async fn add_state(&self, key: StateKey, state: &XfrmState) -> Result<(), XfrmError> {
        single_result(self.add_states(&[(key, state)]).await)
    }

    /// Installs SAs in batches, and returns the results in the order of `states`.
    ///
    /// An existing SA with the same key and parameters counts as success. The overlay's own larval
    /// SA is replaced.
    pub async fn add_states(
        &self,
        states: &[(StateKey, &XfrmState)],
    ) -> Vec<Result<(), XfrmError>> {
        let mut socket = self.socket.lock().await;
        let requests = states
            .iter()
            .map(|(key, state)| states::add_request(key, state))
            .collect();
        let mut results = execute(&mut socket, requests).await;
        for (result, (key, desired)) in results.iter_mut().zip(states) {
            if errno(result) == Some(libc::EEXIST) {
                *result = resolve_existing(&mut socket, &self.ownership, key, desired).await;
            }
        }
        results
    }

    pub async fn delete_state(&self, key: StateKey) -> Result<(), XfrmError> {
        single_result(self.delete_states(&[key]).await)
    }

    /// Deletes the overlay's SAs. A missing SA counts as success, as does an SA of other software,
    /// which stays.
    pub async fn delete_states(&self, keys: &[StateKey]) -> Vec<Result<(), XfrmError>> {
        let mut socket = self.socket.lock().await;
        let mut requests = Vec::with_capacity(keys.len());
        for key in keys {
            let found = socket.get(states::get_request(key), states::KernelSa::parse);
            let found = (found.await).map_err(|it| it.into_error(|| format!("look up SA {key}")));
            requests.push(found.map(|it| Some(states::delete_request(&self.claim(it)?, key))));
        }
        execute_deletions(&mut socket, requests).await
    }

    pub async fn add_policy(&self, key: PolicyKey, policy: Policy) -> Result<(), XfrmError> {
        single_result(self.add_policies(&[(key, policy)]).await)
    }

    /// Adds policies. An existing overlay policy with the same selector and mark is replaced
    /// atomically.
    pub async fn add_policies(
        &self,
        policies: &[(PolicyKey, Policy)],
    ) -> Vec<Result<(), XfrmError>> {
        let mut socket = self.socket.lock().await;
        let requests = policies
            .iter()
            .map(|(key, policy)| policies::add_request(key, policy))
            .collect();
        let mut results = execute(&mut socket, requests).await;
        for (result, (key, desired)) in results.iter_mut().zip(policies) {
            if errno(result) == Some(libc::EEXIST) {
                *result = self.replace_policy(&mut socket, key, desired).await;
            }
        }
        results
    }

    async fn replace_policy(
        &self,
        socket: &mut NetlinkSocket,
        key: &PolicyKey,
        desired: &Policy,
    ) -> Result<(), XfrmError> {
        let found = socket
            .get(policies::get_request(key), policies::KernelPolicy::parse)
            .await
            .map_err(|error| error.into_error(|| format!("look up policy {key}")))?;
        let current = found.to_own_policy(&self.ownership);
        if current.is_some_and(|(_, current)| current == *desired) {
            return Ok(());
        }
        let found = self.claim(found).ok_or(XfrmError::PolicyExists(*key))?;
        let request = policies::replace_request(&found, key, desired);
        single_result(execute(socket, vec![request]).await)
    }

    pub async fn delete_policy(&self, key: PolicyKey) -> Result<(), XfrmError> {
        single_result(self.delete_policies(&[key]).await)
    }

    /// Deletes the overlay's outbound policies. A missing policy counts as success, as does a policy
    /// of other software, which stays.
    pub async fn delete_policies(&self, keys: &[PolicyKey]) -> Vec<Result<(), XfrmError>> {
        let mut socket = self.socket.lock().await;
        let mut requests = Vec::with_capacity(keys.len());
        for key in keys {
            let found = socket.get(policies::get_request(key), policies::KernelPolicy::parse);
            let found =
                (found.await).map_err(|it| it.into_error(|| format!("look up policy {key}")));
            requests.push(found.map(|it| Some(policies::delete_request(&self.claim(it)?, key))));
        }
        execute_deletions(&mut socket, requests).await
    }
}

/// Returns the overlay's policies and SAs, including those created under the settings of earlier
/// data planes. Unchanged collections share their memory with `known`.
pub(super) async fn observe(
    handle: &Handle,
    earlier: &[Handle],
    known: &Objects,
) -> Result<(Policies, States), XfrmError> {
    let mut policies = handle.observe_policies_reusing(&known.policies).await?;
    let mut states = handle.observe_states_reusing(&known.states).await?;
    for previous in earlier {
        // If an object matches both the current and the earlier settings, keep the version that was
        // read with the current settings.
        for (key, policy) in previous.observe_policies().await? {
            if !policies.contains_key(&key) {
                policies.insert(key, policy);
            }
        }
        for (key, state) in previous.observe_states().await? {
            if !states.contains_key(&key) {
                states.insert(key, state);
            }
        }
    }
    Ok((policies, states))
}

/// Returns the XFRM error counters of the calling thread's namespace, keyed by their names in
/// Documentation/networking/xfrm_proc.rst.
pub fn error_counters() -> Result<BTreeMap<String, u64>, XfrmError> {
    // /proc/net would show the namespace of the process's main thread instead.
    const PATH: &str = "/proc/thread-self/net/xfrm_stat";
    let text =
        fs::read_to_string(PATH).map_err(|error| XfrmError::Statistics { path: PATH, error })?;
    Ok(parse_error_counters(&text))
}

fn parse_error_counters(text: &str) -> BTreeMap<String, u64> {
    text.lines()
        .filter_map(|line| {
            let (name, count) = line.split_once(char::is_whitespace)?;
            Some((name.to_owned(), count.trim().parse().ok()?))
        })
        .collect()
}

/// A netlink request, with a description of its action for error messages.
struct LabelledRequest {
    request: Request,
    action: String,
}

/// Sends the requests that were built successfully, and returns one result per input, in order.
/// Errors from building a request are passed through.
async fn execute(
    socket: &mut NetlinkSocket,
    labelled: Vec<Result<LabelledRequest, XfrmError>>,
) -> Vec<Result<(), XfrmError>> {
    let mut requests = Vec::with_capacity(labelled.len());
    let mut slots = Vec::with_capacity(labelled.len());
    for labelled in labelled {
        slots.push(labelled.map(|LabelledRequest { request, action }| {
            requests.push(request);
            action
        }));
    }
    let mut responses = socket.transact(requests).await.into_iter();
    slots
        .into_iter()
        .map(|slot| {
            let action = slot?;
            match responses.next() {
                Some(response) => response.map_err(|error| error.into_error(|| action)),
                None => Err(XfrmError::Socket(io::ErrorKind::UnexpectedEof.into())),
            }
        })
        .collect()
}

/// Like [`execute`], but `None` and an object that does not exist count as success.
async fn execute_deletions(
    socket: &mut NetlinkSocket,
    requests: Vec<Result<Option<LabelledRequest>, XfrmError>>,
) -> Vec<Result<(), XfrmError>> {
    let is_skipped = Vec::from_iter(requests.iter().map(|it| matches!(it, Ok(None))));
    let requests = requests.into_iter().filter_map(Result::transpose).collect();
    let mut results = execute(socket, requests).await.into_iter();
    let next = |is_skipped: bool| match is_skipped {
        true => Ok(()),
        false => results.next().map_or(Ok(()), ignore_not_found),
    };
    is_skipped.into_iter().map(next).collect()
}

async fn resolve_existing(
    socket: &mut NetlinkSocket,
    ownership: &Ownership,
    key: &StateKey,
    desired: &XfrmState,
) -> Result<(), XfrmError> {
    let Keying::Keyed(material) = &desired.keying else {
        return Err(XfrmError::KeyUnknown(*key));
    };
    let (found, same_key) = socket
        .get(states::get_request(key), |body| {
            Ok((
                states::KernelSa::parse(body)?,
                states::has_key(body, material)?,
            ))
        })
        .await
        .map_err(|error| error.into_error(|| format!("look up SA {key}")))?;
    if found.larval {
        // An IKE daemon reserves an SPI with a larval SA.
        let larval = Owned::check(found, ownership).map_err(|_| XfrmError::StateExists(*key))?;
        let request = states::complete_request(&larval, key, desired);
        return single_result(execute(socket, vec![request]).await);
    }
    let same = same_key
        && found.key == Some(*key)
        && found.reqid == desired.reqid
        && found.state.eq_ignoring_key(desired);
    if same {
        Ok(())
    } else {
        Err(XfrmError::StateExists(*key))
    }
}

pub(super) fn single_result<E>(results: Vec<Result<(), E>>) -> Result<(), E> {
    results.into_iter().collect()
}

fn errno(result: &Result<(), XfrmError>) -> Option<i32> {
    match result {
        Err(XfrmError::Kernel { errno, .. }) => errno.raw_os_error(),
        _ => None,
    }
}

fn ignore_not_found(result: Result<(), XfrmError>) -> Result<(), XfrmError> {
    match errno(&result) {
        Some(libc::ESRCH | libc::ENOENT) => Ok(()),
        _ => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_counters_are_read_by_name() {
        let text = "XfrmInError             \t0\nXfrmInNoPols            \t12\nnonsense\n";
        let counters = parse_error_counters(text);
        assert_eq!(counters.len(), 2);
        assert_eq!(counters["XfrmInNoPols"], 12);
    }
}
