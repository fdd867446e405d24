//! Finds the services that select an endpoint, and the nodes whose endpoints a service may select.
//!
//! Both directions use [`Term`]s. A node keeps four bytes for each distinct name and label of its
//! endpoints, which takes far less memory than the names and labels themselves.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash, Hasher as _},
    sync::Arc,
};

use overlay_dataplane::routing::service_table::ServiceId;
use overlay_ebpf::abi::Vni;
use overlay_primitives::shared_map::SharedSet;

use super::{BackendCandidate, RestoredBackends, RestoredService};
use crate::{index::ServiceIndex, row::ClusterService};

/// The hash of a name, a label or a service address, together with its network. A collision only
/// causes an unnecessary comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Term(u32);

impl Term {
    fn new(network: Vni, value: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        (network.get(), value).hash(&mut hasher);
        Self(hasher.finish() as u32)
    }
}

fn label_terms(service: &ClusterService) -> impl Iterator<Item = Term> {
    let labels = service.attributes.selector.iter();
    labels.map(|label| Term::new(service.network, label))
}

/// The terms that a node must have if a service selects one of its endpoints.
pub struct Query {
    /// The node needs all of these terms, or one of `restored`.
    required: Vec<Term>,
    restored: Vec<Term>,
}

impl Query {
    pub fn new(service: &ClusterService) -> Self {
        let network = service.network;
        let addresses = service.attributes.addresses.iter();
        Self {
            required: match service.attributes.selector.is_empty() {
                true => vec![Term::new(network, service.name.as_str())],
                false => label_terms(service).collect(),
            },
            restored: addresses.map(|it| Term::new(network, *it)).collect(),
        }
    }

    /// `terms` must be sorted.
    pub fn may_match(&self, terms: &[Term]) -> bool {
        let has = |term: &Term| terms.binary_search(term).is_ok();
        self.required.iter().all(has) || self.restored.iter().any(has)
    }
}

/// The services that have a selector, each listed under one of its labels.
#[derive(Debug, Default)]
pub struct Selectors(SharedSet<(Term, ServiceId)>);

impl Selectors {
    /// Lists `service` under the label that has the fewest services. Many selectors can have a label
    /// in common, and every endpoint with that label would otherwise be compared with all of them.
    pub fn insert(&mut self, service: &ClusterService) {
        /// Counting stops here, which bounds the cost of an insertion.
        const CROWDED: usize = 64;
        let listed = |term: &Term| self.listed_under(*term).take(CROWDED).count();
        if let Some(term) = label_terms(service).min_by_key(listed) {
            self.0.insert((term, service.id()));
        }
    }

    pub fn remove(&mut self, service: &ClusterService) {
        for term in label_terms(service) {
            self.0.remove(&(term, service.id()));
        }
    }

    fn listed_under(&self, term: Term) -> impl Iterator<Item = &ServiceId> {
        self.0.group(term, |it| it.0).map(|(_, id)| id)
    }

    /// Returns the services that select `candidate`, and adds the candidate's terms to `terms`.
    pub fn matching<'a>(
        &self,
        candidate: &BackendCandidate<'_>,
        index: &'a ServiceIndex,
        restored: &RestoredBackends,
        terms: &mut BTreeSet<Term>,
    ) -> Vec<&'a Arc<ClusterService>> {
        let (network, labels) = (candidate.network, &candidate.labels);
        let mut matching = Vec::new();
        let names = candidate.aliases.iter().copied();
        for name in names.chain([candidate.backend.name.as_str()]) {
            let name = name.to_ascii_lowercase();
            terms.insert(Term::new(network, name.as_str()));
            let named = index.get(&(network, name.into()));
            matching.extend(named.filter(|it| it.attributes.selector.is_empty()));
        }
        for label in labels.iter() {
            let term = Term::new(network, label);
            terms.insert(term);
            let listed = self.listed_under(term).filter_map(|id| index.get(id));
            matching.extend(listed.filter(|it| {
                let mut required = it.attributes.selector.iter();
                it.network == network && required.all(|(key, value)| labels.get(key) == Some(value))
            }));
        }
        let (names_pending, labels_pending) = candidate.pending;
        let addresses = candidate.backend.addresses.iter();
        let earlier = addresses.filter_map(|it| restored.get(&(network, *it)));
        for &RestoredService { address, .. } in earlier
            .flatten()
            .filter(|_| names_pending || labels_pending)
        {
            terms.insert(Term::new(network, address));
            let services = index.at((network, address));
            matching.extend(
                services.filter(|it| match it.attributes.selector.is_empty() {
                    true => names_pending,
                    false => labels_pending,
                }),
            );
        }
        matching.sort_unstable_by_key(|it| Arc::as_ptr(it));
        matching.dedup_by_key(|it| Arc::as_ptr(it));
        matching
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{
        names::Labels,
        testing::{BLUE, vni},
    };

    use super::*;
    use crate::row::ServiceAttributes;

    #[test]
    fn label_that_all_selectors_have_lists_only_one_service() {
        let mut selectors = Selectors::default();
        for number in 0..100 {
            let labels = [("app", "shop".to_owned()), ("name", number.to_string())];
            let labels = labels.map(|(key, value)| (key.to_owned(), value));
            selectors.insert(&ClusterService {
                network: vni(BLUE),
                name: number.to_string(),
                attributes: ServiceAttributes {
                    selector: Labels::new(labels.into()).unwrap(),
                    ..ServiceAttributes::default()
                },
            });
        }
        let common = Term::new(vni(BLUE), ("app", "shop"));
        assert_eq!(selectors.listed_under(common).count(), 1);
    }
}
