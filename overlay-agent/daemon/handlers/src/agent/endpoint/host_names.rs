//! Keeps the name of an attached host unique in its network.

use std::time::Duration;

use overlay_api::{ApiError, Code};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::host::HostOptions;
use overlay_node::host_names::NameHolder;
use overlay_node_runtime::NodeRuntime;
use overlay_primitives::diagnostic::Message;
use tokio::time::{Instant, sleep};

use crate::agent::cluster::lookup::network_name;

/// Time in which gossip delivers the record of a host that has taken the same name.
const ANNOUNCE_TIME: Duration = Duration::from_secs(1);
/// Maximum time to wait for missing records, or for a host without priority to release the name.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A name that this host requests and does not have yet.
pub(super) struct NameClaim<'a> {
    runtime: &'a NodeRuntime,
    vni: Vni,
    name: &'a str,
    is_assigned: bool,
}

impl<'a> NameClaim<'a> {
    /// Fails if the name is taken. Returns `None` if the host keeps its name, even as a duplicate, or
    /// returns to its default name.
    pub(super) fn check(
        runtime: &'a NodeRuntime,
        vni: Vni,
        options: &'a HostOptions,
    ) -> Result<Option<Self>, ApiError> {
        let stored = runtime.read(|it| it.endpoints().host_options(vni)?.name.clone());
        let name = options.name.as_deref();
        let Some(name) = name.filter(|it| stored.as_deref() != Some(*it)) else {
            return Ok(None);
        };
        let claim = Self {
            runtime,
            vni,
            name,
            is_assigned: options.is_assigned,
        };
        match claim.holder() {
            Some(holder) => Err(claim.refusal(&holder)),
            None => Ok(Some(claim)),
        }
    }

    /// Fails if another host has announced the name at the same time and keeps it. The caller must
    /// have announced the name, and must withdraw it after a failure.
    pub(super) async fn confirm(&self) -> Result<(), ApiError> {
        let start = Instant::now();
        loop {
            let is_late = start.elapsed() >= CONFIRM_TIMEOUT;
            let is_informed = self.runtime.view().peers.len() == 1
                || (start.elapsed() >= ANNOUNCE_TIME
                    && self.runtime.read(|it| it.remote().is_synced()));
            match self.holder() {
                None if is_informed || is_late => return Ok(()),
                None => {}
                Some(NameHolder::Host {
                    has_priority: false,
                    ..
                }) if !is_late => {}
                Some(holder) => return Err(self.refusal(&holder)),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn holder(&self) -> Option<NameHolder> {
        (self.runtime).read(|it| it.name_holder(self.vni, self.name, self.is_assigned))
    }

    fn refusal(&self, holder: &NameHolder) -> ApiError {
        let (name, network) = (self.name, network_name(self.runtime, self.vni));
        let message = format!("the name {name} in network {network} is {holder}");
        ApiError::new(Code::Conflict, message, holder.remedy())
    }
}

/// Reports a name that this host shares. Release 0.7 accepted such names, hosts can take the same
/// name during a partition, and a container can take it later.
pub(super) fn duplicate_name_problem(runtime: &NodeRuntime) -> Option<Message> {
    runtime.read(|machine| {
        machine.view().networks.values().find_map(|network| {
            let options = machine.endpoints().host_options(network.vni)?;
            let name = options.name.as_deref()?;
            let holder = machine.name_user(network.vni, name)?;
            let text = format!(
                "this host is attached to network {} as {name}, but that name is also {holder}",
                network.name
            );
            Some(Message::from(text).with_remedy(holder.remedy()))
        })
    })
}
