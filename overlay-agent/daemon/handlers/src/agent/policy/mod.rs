//! API handlers for network policies and their modes.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`catalog`] | Describes the policies and modes that this node may see |
//! | [`changes`] | Turns requests into row writes |
//! | [`kubectl`] | Words the `kubectl` commands in advice |
//! | [`parties`] | Resolves names and addresses to the ends of a connection |
//! | [`problems`] | Reports policies that are not enforced as written |
//! | [`retained`] | Lists and removes the policies and modes of removed networks |

mod catalog;
mod changes;
pub(super) mod parties;
pub(super) mod problems;
mod retained;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use overlay_api::{
    ApiError, Code,
    policy::{
        AddressIdentity, ExplainQuery, Explanation, HostPathsMode, IdentityQuery, PolicyApply,
        PolicyChanges, PolicyDetail, PolicyModeEntry, PolicyModeScope, PolicyModeUpdate,
        PolicyQuery, PolicyRemove,
    },
};
use overlay_cluster::{
    replicated::command::Command,
    rows::{
        RowSubject,
        log::{RowWrite, Rows},
    },
};
use overlay_control::member::CommandProposalError;
use overlay_ebpf::abi::Vni;
use overlay_node_runtime::{NodeRuntime, api_errors as errors};
use overlay_policy::{
    Identity, PolicyMode,
    retained::{cleanup::acknowledge_discards, is_copy},
    row,
};
use tokio::task::spawn_blocking;

use self::{catalog::Catalog, parties::PartyResolver, retained::RetainedPolicies};
use super::cluster::{
    lookup::{find_network, visible_networks, visible_rows, wait_until_visible},
    manager_access::require_manager,
};

/// Maximum number of endpoints that are looked up without releasing the state machine's lock.
const LOOKUPS_PER_LOCK: usize = 1024;

/// Handles the API calls for network policies.
#[derive(Clone)]
pub struct PolicyApi {
    pub runtime: Arc<NodeRuntime>,
}

impl PolicyApi {
    pub(super) fn policies(&self, query: PolicyQuery) -> Result<Vec<PolicyDetail>, ApiError> {
        if let Some(retained) = self.removed_network(query.network.as_deref()) {
            return Ok(retained.describe());
        }
        let network = self.find_vni(query.network.as_deref())?;
        let mut policies = self.catalog().describe(network, || self.identities());
        if network.is_none() {
            policies.extend(self.retained(None).describe());
        }
        Ok(policies)
    }

    pub(super) async fn apply_policies(
        &self,
        request: PolicyApply,
    ) -> Result<PolicyChanges, ApiError> {
        let (api, dry_run) = (self.clone(), request.dry_run);
        // Use the blocking pool, because a file can have thousands of policies.
        let planned = spawn_blocking(move || {
            let network = api.find_vni(request.network.as_deref())?;
            changes::plan_apply(&api.catalog(), &request.files, network, || api.identities())
        });
        let (write, changes) = planned.await.map_err(|it| errors::internal(&it))??;
        match dry_run {
            true => self.check(&write)?,
            false => self.commit(write).await?,
        }
        Ok(changes)
    }

    pub(super) async fn remove_policies(
        &self,
        request: PolicyRemove,
    ) -> Result<PolicyChanges, ApiError> {
        let (write, changes) = self.plan_policy_removal(&request)?;
        self.commit(write).await?;
        Ok(changes)
    }

    pub(super) fn policy_modes(&self) -> Result<Vec<PolicyModeEntry>, ApiError> {
        Ok([self.catalog().modes(), self.retained(None).modes()].concat())
    }

    pub(super) async fn set_policy_mode(
        &self,
        update: PolicyModeUpdate,
    ) -> Result<Vec<PolicyModeEntry>, ApiError> {
        self.change_mode(update.network, update.namespace, Some(update.mode))
            .await
    }

    pub(super) async fn unset_policy_mode(
        &self,
        scope: PolicyModeScope,
    ) -> Result<Vec<PolicyModeEntry>, ApiError> {
        if let Some(retained) = self.removed_network(scope.network.as_deref()) {
            let write = retained.plan_unset(scope.namespace.as_deref())?;
            self.commit(write).await?;
            return self.policy_modes();
        }
        self.change_mode(scope.network, scope.namespace, None).await
    }

    pub(super) fn host_paths_mode(&self) -> Result<HostPathsMode, ApiError> {
        let stored = row::stored_host_mode(&visible_rows(&self.runtime));
        Ok(HostPathsMode::new(stored.unwrap_or(PolicyMode::Audit)))
    }

    pub(super) async fn set_host_paths_mode(
        &self,
        update: HostPathsMode,
    ) -> Result<HostPathsMode, ApiError> {
        let rows = visible_rows(&self.runtime);
        let mut write = row::PolicyWrite::new(&rows);
        write.set_host_mode(update.mode);
        self.commit(write.finish()).await?;
        Ok(update)
    }

    pub(super) fn explain_policy(&self, query: ExplainQuery) -> Result<Explanation, ApiError> {
        let network = self.find_vni(query.network.as_deref())?;
        PartyResolver::new(&self.runtime).explain(&query, network)
    }

    pub(super) async fn address_identities(
        &self,
        query: IdentityQuery,
    ) -> Result<Vec<AddressIdentity>, ApiError> {
        let vni = find_network(&self.runtime, &query.network)?.vni;
        let resolver = PartyResolver::new(&self.runtime);
        let addresses = query.addresses.iter();
        Ok(addresses.map(|it| resolver.identify(vni, *it)).collect())
    }

    async fn change_mode(
        &self,
        network: Option<String>,
        namespace: Option<String>,
        mode: Option<PolicyMode>,
    ) -> Result<Vec<PolicyModeEntry>, ApiError> {
        let network = self.find_vni(network.as_deref())?;
        let rows = visible_rows(&self.runtime);
        if mode.is_none()
            && namespace.is_none()
            && let Some(pods) = self.runtime.read(|machine| machine.pod_network())
            // During a migration, the fallback to audit mode is the intended default.
            && !(network == Some(pods) && problems::is_from_migration(&self.runtime.view(), pods))
        {
            changes::check_unset(&self.catalog(), network, pods)?;
        }
        let write = changes::plan_mode(&rows, network, namespace.as_deref(), mode)?;
        self.commit(write).await?;
        self.policy_modes()
    }

    /// Without `--network`, a retained policy is removed only if no other policy has its name.
    fn plan_policy_removal(
        &self,
        request: &PolicyRemove,
    ) -> Result<(RowWrite, PolicyChanges), ApiError> {
        let (names, network) = (&request.policies, request.network.as_deref());
        if let Some(retained) = self.removed_network(network) {
            return retained.plan_removal(names);
        }
        match changes::plan_removal(&self.catalog(), names, self.find_vni(network)?) {
            Err(error) if error.code == Code::NotFound && network.is_none() => {
                match self.retained(None).plan_removal(names) {
                    Err(other) if other.code == Code::NotFound => Err(error),
                    planned => planned,
                }
            }
            planned => planned,
        }
    }

    fn retained(&self, only: Option<&str>) -> RetainedPolicies {
        RetainedPolicies::new(
            &visible_rows(&self.runtime),
            &visible_networks(&self.runtime),
            only,
        )
    }

    /// Returns the retained policies and modes if `network` is the name of a removed network.
    fn removed_network(&self, network: Option<&str>) -> Option<RetainedPolicies> {
        let name = network.filter(|it| find_network(&self.runtime, it).is_err())?;
        Some(self.retained(Some(name))).filter(|it| !it.is_empty())
    }

    fn find_vni(&self, network: Option<&str>) -> Result<Option<Vni>, ApiError> {
        let found = network.map(|name| find_network(&self.runtime, name));
        Ok(found.transpose()?.map(|network| network.vni))
    }

    fn catalog(&self) -> Catalog {
        let enforced = self
            .runtime
            .read(|machine| machine.policies().set().clone());
        let (rows, networks) = (visible_rows(&self.runtime), visible_networks(&self.runtime));
        Catalog::new(enforced, rows, networks).with_view(&self.runtime.view())
    }

    /// Returns the known identities of all local and remote endpoints.
    fn identities(&self) -> Vec<(Vni, Arc<Identity>)> {
        let keys: Vec<_> = self.runtime.read(|machine| {
            let local = machine.endpoints().iter().map(|it| (it.vni, it.mac));
            let remote = machine.remote().accepted().endpoints();
            local
                .chain(remote.map(|(_, it)| (it.vni, it.mac)))
                .collect()
        });
        let mut identities = Vec::new();
        for keys in keys.chunks(LOOKUPS_PER_LOCK) {
            self.runtime.read(|machine| {
                for &(vni, mac) in keys {
                    identities.extend(machine.lookup().identity(vni, mac).map(|it| (vni, it)));
                }
            });
        }
        identities
    }

    /// Runs the leader's checks on this manager, because the leader may run a release without them.
    fn check(&self, write: &RowWrite) -> Result<(), ApiError> {
        require_manager(&self.runtime)?.with_log(|log| {
            row::check_write(log.ok_or_else(ApiError::not_member)?, write)
                .map_err(|error| errors::from_proposal(&CommandProposalError::Log(error.into())))
        })
    }

    /// Commits `write`, and waits until this node enforces it. A timeout is not reported.
    pub async fn commit(&self, mut write: RowWrite) -> Result<(), ApiError> {
        if write.rows.is_empty() {
            return Ok(());
        }
        acknowledge_discards(&visible_rows(&self.runtime), &mut write);
        self.check(&write)?;
        let runtime = &self.runtime;
        let command = Command::WriteRows(write.clone());
        runtime.upstream.propose(command).await?;
        let is_visible = || {
            let (view, all) = (runtime.view(), visible_rows(runtime));
            let is_written = write.rows.iter().all(|(key, row)| {
                let rows: &Rows = match key.of {
                    RowSubject::Network(vni) if !view.networks.contains_key(&vni) => &all,
                    _ if is_copy(key) => &all,
                    _ => &view.rows,
                };
                rows.get(key).map(|it| &it.fields) == row.as_ref().map(|(_, fields)| fields)
            });
            is_written.then_some(())
        };
        let _seen = wait_until_visible(runtime, is_visible).await;
        runtime.wait_until_applied().await;
        Ok(())
    }
}
