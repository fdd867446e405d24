//! Label constraints that restrict which nodes and endpoints may attach to a network.
//!
//! Examples of the text form: `node.zone==a`, `endpoint.tier!=db`, `node.gpu` (the label is
//! present) and `!node.gpu` (the label is absent).

use std::{fmt, str::FromStr};

use overlay_primitives::diagnostic::REMEDY;
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

use crate::names::{Labels, NameError, check_label, check_new_label, sanitize_for_error};

/// The kind of object whose labels a rule checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuleSubject {
    /// The node that the endpoint is on.
    Node,
    Endpoint,
}

impl fmt::Display for RuleSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Node => "node",
            Self::Endpoint => "endpoint",
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Condition {
    Is(String),
    IsNot(String),
    Present,
    Absent,
}

/// A constraint on one label of a node or endpoint. An endpoint may attach only if all of the
/// network's rules hold.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Rule {
    subject: RuleSubject,
    key: String,
    condition: Condition,
}

/// Why a string cannot be parsed as a rule.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// The string is malformed, or lacks the `node.` or `endpoint.` prefix.
    #[error(
        "`{0}` is not a valid constraint{REMEDY}write `node.KEY==VALUE`, `node.KEY!=VALUE`, \
         `node.KEY` or `!node.KEY`, or the same with `endpoint.` in place of `node.`"
    )]
    Syntax(String),
    /// The label in the rule is not valid.
    #[error(transparent)]
    Label(#[from] NameError),
}

impl Rule {
    pub const fn subject(&self) -> RuleSubject {
        self.subject
    }

    /// Applies [`check_new_label`] to a rule that a user has just given.
    pub fn check_new(&self) -> Result<(), NameError> {
        match &self.condition {
            Condition::Is(value) | Condition::IsNot(value) => check_new_label(&self.key, value),
            Condition::Present | Condition::Absent => Ok(()),
        }
    }

    /// Deserializes a list of rules, and applies [`Self::check_new`].
    pub fn deserialize_new<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Self>, D::Error> {
        let rules = Vec::<Self>::deserialize(from)?;
        let checked = rules.iter().try_for_each(Self::check_new);
        checked.map(|()| rules).map_err(D::Error::custom)
    }

    pub fn holds(&self, labels: &Labels) -> bool {
        let found = labels.get(&self.key);
        match &self.condition {
            Condition::Is(value) => found == Some(value),
            Condition::IsNot(value) => found != Some(value),
            Condition::Present => found.is_some(),
            Condition::Absent => found.is_none(),
        }
    }
}

impl FromStr for Rule {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, RuleError> {
        let syntax_error = || RuleError::Syntax(sanitize_for_error(text));
        let (absent, rest) = match text.strip_prefix('!') {
            Some(rest) => (true, rest),
            None => (false, text),
        };
        let (subject, rest) = match rest.split_once('.').ok_or_else(syntax_error)? {
            ("node", rest) => (RuleSubject::Node, rest),
            ("endpoint", rest) => (RuleSubject::Endpoint, rest),
            _ => return Err(syntax_error()),
        };
        // A label key cannot contain `=` or `!`, so the key ends at the first of these characters.
        let end = rest.find(['=', '!']).unwrap_or(rest.len());
        let (key, rest) = rest.split_at(end);
        let condition = if absent {
            rest.is_empty().then_some(Condition::Absent)
        } else if rest.is_empty() {
            Some(Condition::Present)
        } else if let Some(value) = rest.strip_prefix("==") {
            Some(Condition::Is(value.to_owned()))
        } else {
            rest.strip_prefix("!=")
                .map(|value| Condition::IsNot(value.to_owned()))
        }
        .ok_or_else(syntax_error)?;
        let value = match &condition {
            Condition::Is(value) | Condition::IsNot(value) => value,
            Condition::Present | Condition::Absent => "",
        };
        check_label(key, value)?;
        Ok(Self {
            subject,
            key: key.to_owned(),
            condition,
        })
    }
}

overlay_primitives::string_conversions!(Rule, RuleError);

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { subject, key, .. } = self;
        match &self.condition {
            Condition::Is(value) => write!(f, "{subject}.{key}=={value}"),
            Condition::IsNot(value) => write!(f, "{subject}.{key}!={value}"),
            Condition::Present => write!(f, "{subject}.{key}"),
            Condition::Absent => write!(f, "!{subject}.{key}"),
        }
    }
}

impl fmt::Debug for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{self}`")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn attach_rules_match_node_and_endpoint_labels() {
        let labels = [("zone", "a"), ("com.example.tier", "db")]
            .map(|(key, value)| (key.to_owned(), value.to_owned()));
        let labels = Labels::new(BTreeMap::from(labels)).expect("labels");
        for (rule, expected) in [
            ("node.zone==a", true),
            ("node.zone==b", false),
            ("node.zone!=b", true),
            ("node.rack!=b", true),
            ("node.zone", true),
            ("!node.zone", false),
            ("!node.rack", true),
            ("endpoint.com.example.tier==db", true),
        ] {
            let rule: Rule = rule.parse().expect(rule);
            assert_eq!(rule.holds(&labels), expected, "{rule}");
        }
    }

    #[test]
    fn malformed_rules_are_rejected() {
        for text in [
            "",
            "zone==a",
            "host.zone",
            "node.",
            "node.a=b",
            "!node.a==b",
            "node.a!b",
        ] {
            assert!(text.parse::<Rule>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn attach_rule_parser_never_panics_on_arbitrary_text(text in "\\PC{0,40}") {
            let _ = text.parse::<Rule>();
        }

        #[test]
        fn rule_round_trips_through_text(text in "!?(node|endpoint)\\.[a-z.]{1,9}((==|!=)[ -~]{0,9})?") {
            if let Ok(rule) = text.parse::<Rule>() {
                prop_assert_eq!(rule.to_string(), text);
            }
        }
    }
}
