//! Lists and removes the policies and modes that the cluster retains for removed networks.

use std::collections::BTreeMap;

use overlay_api::{
    ApiError, Code,
    policy::{PolicyChanges, PolicyDetail, PolicyModeEntry},
};
use overlay_cluster::{
    network::networks::ClusterNetwork,
    rows::log::{RowWrite, Rows},
};
use overlay_ebpf::abi::Vni;
use overlay_policy::{
    PolicySet,
    retained::{remove_copies, retained_name, tables},
};

use super::{catalog::Catalog, changes};

/// The retained policies and modes by the name of their network. Only managers know them.
pub(super) struct RetainedPolicies(BTreeMap<String, Catalog>);

impl RetainedPolicies {
    /// Decodes the rows of all removed networks, or `only` those of the network with that name.
    pub fn new(rows: &Rows, networks: &BTreeMap<Vni, ClusterNetwork>, only: Option<&str>) -> Self {
        let mut tables = tables(rows, only);
        // A removal that has failed leaves copies of the rows of an existing network.
        for network in networks.values() {
            tables.remove(&retained_name(network.name.as_str()));
        }
        let catalog = |rows| Catalog::new(PolicySet::default(), rows, BTreeMap::new());
        let catalogs = tables.into_iter().map(|(name, rows)| (name, catalog(rows)));
        Self(catalogs.collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn describe(&self) -> Vec<PolicyDetail> {
        let mut all = Vec::new();
        for (network, catalog) in &self.0 {
            for mut policy in catalog.describe(None, Vec::new) {
                policy.network = Some(network.clone());
                all.push(policy);
            }
        }
        all
    }

    pub fn modes(&self) -> Vec<PolicyModeEntry> {
        let mut all = Vec::new();
        for (network, catalog) in &self.0 {
            for mut entry in catalog.modes().into_iter().filter(|it| !it.default) {
                entry.network = Some(network.clone());
                all.push(entry);
            }
        }
        all
    }

    /// Returns the write that removes the named policies from the only network that has all of them.
    pub fn plan_removal(&self, names: &[String]) -> Result<(RowWrite, PolicyChanges), ApiError> {
        let (mut plans, mut last_error) = (Vec::new(), None);
        for (network, catalog) in &self.0 {
            match changes::plan_removal(catalog, names, None) {
                Ok((write, changes)) => plans.push((remove_copies(network, &write), changes)),
                Err(error) => last_error = Some(error),
            }
        }
        match (plans.pop(), last_error) {
            (Some(plan), _) if plans.is_empty() => Ok(plan),
            (Some(_), _) => Err(ApiError::new(
                Code::Conflict,
                "several removed networks have policies with these names",
                "specify the same `--network` as for `overlay policy apply`",
            )),
            (None, Some(error)) => Err(error),
            (None, None) => Err(ApiError::new(
                Code::NotFound,
                "no removed network has policies",
                "run `overlay policy ls` to list the policies",
            )),
        }
    }

    /// Returns the write that removes the mode of `namespace`, or the mode for all namespaces.
    pub fn plan_unset(&self, namespace: Option<&str>) -> Result<RowWrite, ApiError> {
        let mut all = RowWrite::default();
        for (network, catalog) in &self.0 {
            let removal = changes::plan_mode(&catalog.rows, None, namespace, None)?;
            let write = remove_copies(network, &removal);
            all.expected_versions.extend(write.expected_versions);
            all.rows.extend(write.rows);
        }
        Ok(all)
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{
        rows::{RowKey, log},
        testing::view,
    };
    use overlay_policy::{
        PolicyMode,
        testing::{allow, commit, id},
    };

    use super::*;

    /// Returns the copies of a policy and a mode for two removed networks and an existing one.
    fn copies() -> Rows {
        let mut table = Rows::new();
        commit(&mut table, |it| {
            it.set_mode(None, None, Some(PolicyMode::Audit));
            it.set_policy(&id("db"), &allow("web", "db", 1)).unwrap()
        });
        let mut rows = Rows::new();
        for network in ["a", "b", "net-4096"] {
            for (key, row) in &table {
                let kind = format!("retained/{network}/{}", key.kind).into();
                rows.insert(
                    RowKey {
                        kind,
                        ..key.clone()
                    },
                    row.clone(),
                );
            }
        }
        rows
    }

    #[test]
    fn retained_policies_are_listed_and_removed_by_the_name_of_their_network() {
        let retained = |rows: &Rows| RetainedPolicies::new(rows, &view().networks, None);
        let only =
            |rows: &Rows, name: &str| RetainedPolicies::new(rows, &view().networks, Some(name));
        let listed = |rows: &Rows| {
            let all = retained(rows);
            let policies = all.describe().into_iter().filter_map(|it| it.network);
            let modes = all.modes().into_iter().filter_map(|it| it.network);
            [Vec::from_iter(policies), Vec::from_iter(modes)].map(|it| it.join(" "))
        };
        let (mut rows, names) = (copies(), ["db".to_owned()]);
        assert_eq!(listed(&rows), ["a b", "a b"]);
        let error = retained(&rows).plan_removal(&names).unwrap_err();
        assert_eq!(error.code, Code::Conflict);

        assert!(only(&rows, "net-4096").is_empty() && only(&rows, "c").is_empty());
        let (write, _) = only(&rows, "a").plan_removal(&names).unwrap();
        log::write(&mut rows, 2, write, |_| true).unwrap();
        let write = only(&rows, "b").plan_unset(None).unwrap();
        log::write(&mut rows, 3, write, |_| true).unwrap();
        assert_eq!(listed(&rows), ["b", "a"]);
        assert!(retained(&rows).plan_removal(&names).is_ok());
    }
}
