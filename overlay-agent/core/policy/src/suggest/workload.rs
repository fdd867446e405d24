//! Groups endpoints into workloads by the labels that survive a restart or an update.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::names::is_dns_label;

use super::ObservedEnd;
use crate::{
    Identity, LabelSelector, Operator, Requirement,
    identity::{NAMESPACE_LABEL, is_hashed},
};

/// The well-known labels, in the order in which their values appear in a policy's name. The flag
/// says whether the label identifies a workload alone. The other labels only narrow it.
const WELL_KNOWN_LABELS: [(&str, bool); 8] = [
    ("com.docker.compose.project", false),
    ("com.docker.compose.service", true),
    ("com.docker.swarm.service.name", true),
    ("app.kubernetes.io/instance", false),
    ("app.kubernetes.io/name", true),
    ("app", true),
    ("k8s-app", true),
    ("app.kubernetes.io/component", false),
];
/// Labels that differ between replicas or releases, or that do not describe a workload.
const UNSUITABLE_LABELS: [&str; 9] = [
    NAMESPACE_LABEL,
    "apps.kubernetes.io/pod-index",
    "build-date",
    "chart",
    "job-name",
    "maintainer",
    "pod-template-generation",
    "statefulset.kubernetes.io/pod-name",
    "vcs-ref",
];
/// The labels that controllers, container runtimes and image builders add.
const UNSUITABLE_PREFIXES: [&str; 9] = [
    "batch.kubernetes.io/",
    "com.docker.",
    "desktop.docker.io/",
    "helm.sh/",
    "io.buildah.",
    "io.podman.",
    "nerdctl/",
    "org.label-schema.",
    "org.opencontainers.",
];
const UNSUITABLE_SUFFIXES: [&str; 4] = ["hash", "revision", "uid", "version"];
/// Maximum length of the part of a policy's name that is derived from labels.
const MAX_NAME_STEM: usize = 48;

type Label<'a> = (&'a str, &'a str);

/// The endpoints of one namespace that have the same stable labels.
pub(super) struct Workload {
    pub namespace: String,
    /// A valid name that is unique in the namespace.
    pub policy_name: String,
    /// Matches the workload's endpoints, and no observed endpoint of another workload.
    pub selector: LabelSelector,
    pub notes: BTreeSet<String>,
}

pub(super) struct Workloads<'a> {
    pub all: Vec<Workload>,
    /// The index in `all` for each identity that a selector can match.
    indexes: BTreeMap<&'a Identity, usize>,
}

impl<'a> Workloads<'a> {
    pub fn new(identities: impl Iterator<Item = &'a Identity>) -> Self {
        let mut groups: BTreeMap<(&str, Vec<Label<'_>>), Vec<&Identity>> = BTreeMap::new();
        let mut by_label: BTreeMap<(&str, Label<'_>), Vec<&Identity>> = BTreeMap::new();
        for identity in BTreeSet::from_iter(identities) {
            let (namespace, labels) = (identity.namespace.as_str(), stable_labels(identity));
            if is_dns_label(namespace) && !labels.is_empty() {
                groups
                    .entry((namespace, labels))
                    .or_default()
                    .push(identity);
                for label in identity.labels.iter() {
                    by_label
                        .entry((namespace, label))
                        .or_default()
                        .push(identity);
                }
            }
        }
        let (mut all, mut indexes, mut names) = (Vec::new(), BTreeMap::new(), BTreeSet::new());
        for ((namespace, labels), members) in groups {
            let stem = name_stem(&labels);
            let (mut policy_name, mut number) = (stem.clone(), 1);
            while !names.insert((namespace, policy_name.clone())) {
                number += 1;
                policy_name = format!("{stem}-{number}");
            }
            let candidates = labels.iter().map(|label| &by_label[&(namespace, *label)]);
            let candidates = candidates.min_by_key(|it| it.len()).into_iter().flatten();
            let index = all.len();
            indexes.extend(members.iter().map(|it| (*it, index)));
            all.push(Workload {
                namespace: namespace.to_owned(),
                policy_name,
                selector: selector(&labels, candidates.copied()),
                notes: members
                    .iter()
                    .flat_map(|it| hashed_label_notes(it))
                    .collect(),
            });
        }
        Self { all, indexes }
    }

    pub fn index_of(&self, end: &ObservedEnd) -> Option<usize> {
        self.indexes.get(end.identity.as_ref()?).copied()
    }
}

/// Returns the well-known labels if they identify a workload, and otherwise all suitable labels.
fn stable_labels(identity: &Identity) -> Vec<Label<'_>> {
    let value_of = |key: &str| identity.labels.get(key).filter(|it| !is_hashed(it));
    if WELL_KNOWN_LABELS
        .iter()
        .any(|&(key, identifies)| identifies && value_of(key).is_some())
    {
        let labels = WELL_KNOWN_LABELS.iter();
        return labels
            .filter_map(|&(key, _)| Some((key, value_of(key)?)))
            .collect();
    }
    let is_suitable = |key: &str| {
        let last_word = key.rsplit(['-', '_', '.', '/']).next().unwrap_or(key);
        !(key.is_empty()
            || is_hashed(key)
            || UNSUITABLE_LABELS.contains(&key)
            || UNSUITABLE_PREFIXES.iter().any(|it| key.starts_with(it))
            || UNSUITABLE_SUFFIXES.contains(&last_word))
    };
    let labels = identity.labels.iter();
    labels
        .filter(|(key, value)| is_suitable(key) && !is_hashed(value))
        .collect()
}

/// Returns a selector for `labels`. It excludes each of the `candidates` that has these labels but
/// belongs to another workload.
fn selector<'a>(
    labels: &[Label<'a>],
    candidates: impl Iterator<Item = &'a Identity>,
) -> LabelSelector {
    let mut selector = LabelSelector::from_labels(labels.iter().copied());
    let mut excluded: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for candidate in candidates.filter(|it| selector.matches(&it.labels)) {
        let mut own_labels = stable_labels(candidate).into_iter();
        if let Some((key, value)) = own_labels.find(|it| !labels.contains(it)) {
            excluded.entry(key).or_default().insert(value);
        }
    }
    selector
        .0
        .extend(excluded.into_iter().map(|(key, values)| Requirement {
            key: key.into(),
            operator: Operator::NotIn,
            values: values.into_iter().map(Into::into).collect(),
        }));
    selector
}

fn hashed_label_notes(identity: &Identity) -> Vec<String> {
    let keys = WELL_KNOWN_LABELS.iter().map(|(key, _)| key);
    let hashed = keys.filter(|key| identity.labels.get(key).is_some_and(is_hashed));
    let notes = hashed.map(|key| {
        format!(
            "only a hash of the label {key} is known, because its value is long or has special \
             characters, so podSelector may match other workloads: add this label to it"
        )
    });
    notes.collect()
}

/// Joins the distinct values of `labels` to a valid name. The prefix keeps a suggestion from
/// replacing a policy that an operator wrote.
fn name_stem(labels: &[Label<'_>]) -> String {
    let mut seen = BTreeSet::new();
    let values = labels
        .iter()
        .map(|(_, value)| *value)
        .filter(|it| seen.insert(*it));
    let words =
        values.flat_map(|it| it.split(|character: char| !character.is_ascii_alphanumeric()));
    let joined = Vec::from_iter(words.filter(|it| !it.is_empty())).join("-");
    let name = format!("suggested-{joined:.MAX_NAME_STEM$}");
    name.trim_end_matches('-').to_ascii_lowercase()
}
