//! Label selectors, with the semantics of Kubernetes' `LabelSelector`.

use std::collections::BTreeSet;

use compact_str::CompactString;
use serde::{Deserialize, Serialize};

use super::identity::{LabelSet, stored_key, stored_value};

/// Matches the label sets that meet all requirements. The empty selector matches everything.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LabelSelector(pub BTreeSet<Requirement>);

/// A condition on one label. An entry of `matchLabels` is [`Operator::In`] with one value.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Requirement {
    /// The key as the user wrote it.
    pub key: CompactString,
    pub operator: Operator,
    /// The values as the user wrote them. Empty for `Exists` and `DoesNotExist`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub values: BTreeSet<CompactString>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Operator {
    In,
    /// Also matches if the label is missing.
    NotIn,
    Exists,
    DoesNotExist,
}

impl LabelSelector {
    /// Returns the selector for a `matchLabels` map.
    pub fn from_labels<K: AsRef<str>, V: AsRef<str>>(
        labels: impl IntoIterator<Item = (K, V)>,
    ) -> Self {
        let requirement = |(key, value): (K, V)| Requirement {
            key: key.as_ref().into(),
            operator: Operator::In,
            values: [value.as_ref().into()].into(),
        };
        Self(labels.into_iter().map(requirement).collect())
    }

    pub fn matches(&self, labels: &LabelSet) -> bool {
        self.0.iter().all(|it| it.matches(labels))
    }
}

impl Requirement {
    pub fn matches(&self, labels: &LabelSet) -> bool {
        let value = labels.get(&stored_key(&self.key));
        let is_listed =
            || value.is_some_and(|it| self.values.iter().any(|v| stored_value(v) == it));
        match self.operator {
            Operator::In => is_listed(),
            Operator::NotIn => !is_listed(),
            Operator::Exists => value.is_some(),
            Operator::DoesNotExist => value.is_none(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operators_handle_listed_other_and_missing_labels_as_in_kubernetes() {
        let sets = [("tier", "b"), ("tier", "c"), ("other", "b")].map(|it| LabelSet::new([it]));
        for (operator, values, expected) in [
            (Operator::In, vec!["a", "b"], [true, false, false]),
            (Operator::NotIn, vec!["a", "b"], [false, true, true]),
            (Operator::Exists, vec![], [true, true, false]),
            (Operator::DoesNotExist, vec![], [false, false, true]),
        ] {
            let values = values.into_iter().map(CompactString::from).collect();
            let requirement = Requirement {
                key: "tier".into(),
                operator,
                values,
            };
            assert_eq!(
                sets.each_ref().map(|it| requirement.matches(it)),
                expected,
                "{operator:?}"
            );
        }
    }

    #[test]
    fn selector_needs_all_of_its_requirements() {
        let selector = LabelSelector::from_labels([("a", "1"), ("b", "")]);
        assert!(selector.matches(&LabelSet::new([("a", "1"), ("b", ""), ("c", "3")])));
        assert!(!selector.matches(&LabelSet::new([("a", "1")])));
        assert!(LabelSelector::default().matches(&LabelSet::default()));
    }

    #[test]
    fn long_labels_match_only_if_they_are_equal_to_the_end() {
        let long = |end: &str| "x".repeat(400) + end;
        let selector = LabelSelector::from_labels([(long("a"), long("a"))]);
        let matches = |key, value| selector.matches(&LabelSet::new([(long(key), long(value))]));
        assert_eq!(
            [matches("a", "a"), matches("a", "b"), matches("b", "a")],
            [true, false, false]
        );
    }
}
