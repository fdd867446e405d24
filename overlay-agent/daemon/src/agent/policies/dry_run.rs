//! Plans the changes of policies in a dry run.

use overlay_api::{ApiError, Code, dry_run::ChangeCall};
use overlay_cluster::{replicated::state::ClusterState, rows::log::RowWrite};
use overlay_policy::PolicySet;

use super::{Catalog, PolicyApi, changes};
use crate::agent::dry_run::find_network;

impl PolicyApi {
    /// Returns the write for `call`. `log` is the state after the earlier calls of the dry run.
    pub(in crate::agent) fn plan_call(
        &self,
        log: &ClusterState,
        call: &ChangeCall,
    ) -> Result<RowWrite, ApiError> {
        let (write, _) = match call {
            ChangeCall::ApplyPolicies(request) => {
                let network = request.network.as_deref().map(|it| find_network(log, it));
                let network = network.transpose()?.map(|it| it.vni);
                let networks = log.networks().iter().map(|it| (it.vni, it.clone()));
                let catalog =
                    Catalog::new(PolicySet::default(), log.rows().clone(), networks.collect());
                changes::plan_apply(&catalog, &request.files, network, Vec::new)?
            }
            // The removal needs the retained policies, so it is planned on the real state.
            ChangeCall::RemovePolicies(request) => self.plan_policy_removal(request)?,
            _ => {
                return Err(ApiError::new(
                    Code::BadRequest,
                    "a dry run cannot try this call",
                    "omit the call",
                ));
            }
        };
        Ok(write)
    }
}
