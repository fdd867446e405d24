//! The agent's internal representation of a problem. Status entries, events and log lines are all built
//! from it.

use std::fmt;

use super::{Deployment, LABELLED_REMEDY, Level, Message, ProblemCode, Subject};

/// A problem that some part of the agent has found. The table of problems supplies what the reporter
/// omits. It prints as one line that includes the remedy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// The description, and the reporter's own remedy if it has one.
    text: Message,
    level: Level,
    pub code: ProblemCode,
    pub subjects: Vec<Subject>,
}

impl Finding {
    /// Creates a finding with the usual level of `code`. A remedy in `text` replaces the table's. See
    /// [`Message::from_display`] for how `text` marks it.
    pub fn new(code: ProblemCode, text: impl fmt::Display) -> Self {
        Self {
            text: Message::from_display(&text),
            level: code.kind().levels[0],
            code,
            subjects: Vec::new(),
        }
    }

    /// Selects another of the levels that the table allows for the code, and ignores any other level.
    #[must_use]
    pub fn with_level(mut self, level: Level) -> Self {
        if self.code.kind().levels.contains(&level) {
            self.level = level;
        }
        self
    }

    #[must_use]
    pub fn with_subjects(mut self, subjects: impl IntoIterator<Item = Subject>) -> Self {
        self.subjects.extend(subjects);
        self
    }

    /// Returns the text without the remedy.
    pub fn description(&self) -> &str {
        self.text.description()
    }

    /// Returns the description and the remedy for a cluster without an orchestrator.
    pub fn message(&self) -> Message {
        self.resolve(Deployment::Cluster).1
    }

    /// Returns the level and the message that the operator of `deployment` sees. Only this function
    /// chooses between the reporter's remedy, the table's remedy and the table's variants.
    pub fn resolve(&self, deployment: Deployment) -> (Level, Message) {
        let kind = self.code.kind();
        let (replacements, first_step, level) = match deployment {
            Deployment::KeysFile => (["", ""], "", None),
            Deployment::Cluster => (["", kind.in_cluster], "", None),
            Deployment::Swarm => ([kind.in_swarm, kind.in_cluster], "", kind.level_in_swarm),
            Deployment::Kubernetes => (["", kind.in_cluster], kind.in_kubernetes, None),
        };
        let mut remedies = replacements.into_iter().chain([self.text.remedy()]);
        let remedy = remedies.find(|it| !it.is_empty()).unwrap_or(kind.remedy);
        let remedy = match first_step {
            "" => remedy.to_owned(),
            _ => format!("{first_step}; otherwise, {remedy}"),
        };
        let description = self.description();
        let message = match remedy == self.text.remedy() {
            true => self.text.clone(),
            false => Message::from_display(&format_args!("{description}{LABELLED_REMEDY}{remedy}")),
        };
        (level.unwrap_or(self.level), message)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.message().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::{
        Deployment::{Cluster, KeysFile, Kubernetes, Swarm},
        *,
    };
    use crate::diagnostic::{ProblemCode as C, REMEDY};

    fn with_own_remedy(code: ProblemCode) -> Finding {
        Finding::new(code, format_args!("text{REMEDY}by hand"))
    }

    #[test]
    fn printed_finding_has_the_remedy_of_the_table_unless_it_has_its_own() {
        let remedy = C::STATE_WRITE_FAILED.kind().remedy;
        let printed = Finding::new(C::STATE_WRITE_FAILED, "text").to_string();
        assert_eq!(printed, format!("text; remedy: {remedy}"));
        let printed = with_own_remedy(C::STATE_WRITE_FAILED).to_string();
        assert_eq!(printed, "text: by hand");
        assert_eq!(Finding::new(C::UNKNOWN, "text").to_string(), "text");
    }

    #[test]
    fn level_is_one_that_the_table_allows() {
        let level = |code, level| Finding::new(code, "text").with_level(level).level;
        assert_eq!(level(C::SA_UNSAFE, Level::Warning), Level::Warning);
        assert_eq!(level(C::NO_QUORUM, Level::Warning), Level::Error);
        assert_eq!(level(C::PEER_RELAYED, Level::Error), Level::Reminder);
    }

    #[test]
    fn deployment_changes_only_what_the_table_names() {
        for (code, deployment, level, advice) in [
            (C::TWO_MANAGERS, Cluster, Level::Error, "by hand"),
            (C::TWO_MANAGERS, Kubernetes, Level::Error, "by hand"),
            (
                C::TWO_MANAGERS,
                Swarm,
                Level::Warning,
                "docker node demote NODE`",
            ),
            (C::PATH_BLOCKED, Swarm, Level::Error, "by hand"),
            (
                C::NO_QUORUM,
                Kubernetes,
                Level::Error,
                "takeover; otherwise, by hand",
            ),
            (C::SA_UNSAFE, KeysFile, Level::Error, "by hand"),
        ] {
            let (found, message) = with_own_remedy(code).resolve(deployment);
            assert!(
                found == level && message.remedy().ends_with(advice),
                "{message}"
            );
            assert_eq!(message.description(), "text");
        }
    }

    #[test]
    fn only_a_host_with_a_keys_file_is_advised_to_edit_its_keys() {
        for code in [
            C::SA_MISSING,
            C::SA_UNSAFE,
            C::SA_FOREIGN,
            C::TRANSMIT_SLOT_MISSING,
        ] {
            let finding = Finding::new(code, "no key");
            for deployment in [KeysFile, Cluster, Swarm, Kubernetes] {
                let (_, message) = finding.resolve(deployment);
                let asks_managers = message.remedy().starts_with("run `overlay keys status`");
                assert_eq!(asks_managers, deployment != KeysFile, "{message}");
            }
        }
    }
}
