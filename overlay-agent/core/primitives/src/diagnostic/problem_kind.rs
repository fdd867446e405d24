//! The columns of the [table of problems](super::problem_code), and the macro that defines its rows.

use std::time::Duration;

use super::ProblemCode;

/// How serious a problem is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// A warning that recalls a choice of the operator or a workload, limits a report, or concerns
    /// something that still works. The node counts as healthy.
    Reminder,
    Warning,
    Error,
    Alarm,
}

/// The way in which a host's keys and the cluster's members are managed. The deployment selects a
/// variant of a [`ProblemKind`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Deployment {
    /// The `overlay dataplane` commands, without a cluster.
    KeysFile,
    /// A cluster whose operator chooses the members.
    #[default]
    Cluster,
    /// A cluster that follows a Docker Swarm.
    Swarm,
    Kubernetes,
}

/// What all problems with one code have in common. An empty text means that there is none.
#[derive(Debug)]
pub struct ProblemKind {
    /// The usual level, followed by the others that a reporter may choose.
    pub levels: &'static [Level],
    /// How long a condition must last, or a request must keep failing, before it is reported.
    pub delay: Duration,
    /// How long a request counts as failing after its last failure.
    pub retention: Duration,
    /// The problems of which this one is a consequence. While one of them exists, only it is shown.
    pub hidden_by: &'static [ProblemCode],
    /// Like `hidden_by`, for a whole section of the table.
    pub(super) section_hidden_by: &'static [ProblemCode],
    /// The remedy, unless the reporter knows a name, an address or a cause that gives a better one.
    pub remedy: &'static str,
    /// Replaces a remedy that refers to a keys file, because a cluster gets its keys from the managers.
    pub in_cluster: &'static str,
    /// Replaces the remedy in a cluster that follows a swarm, which would undo the usual one.
    pub in_swarm: &'static str,
    /// Replaces the level in such a cluster, if the administrator has chosen the risk for the swarm.
    pub level_in_swarm: Option<Level>,
    /// A first step in Kubernetes, before the usual remedy.
    pub in_kubernetes: &'static str,
}

impl ProblemKind {
    /// The defaults of the table, which also apply to the codes of later releases.
    pub(super) const DEFAULT: Self = Self {
        levels: &[Level::Error, Level::Warning, Level::Alarm],
        delay: Duration::ZERO,
        retention: Duration::from_secs(60),
        hidden_by: &[],
        section_hidden_by: &[],
        remedy: "",
        in_cluster: "",
        in_swarm: "",
        level_in_swarm: None,
        in_kubernetes: "",
    };
}

impl ProblemCode {
    /// Returns the code's row in the table.
    pub fn kind(&self) -> &'static ProblemKind {
        let row = Self::ALL.iter().position(|it| it.name == self.as_str());
        row.map_or(&ProblemKind::DEFAULT, |row| &Self::KINDS[row])
    }

    /// Iterates over the codes that hide this one.
    pub fn causes(&self) -> impl Iterator<Item = &'static Self> {
        let kind = self.kind();
        let all = kind.section_hidden_by.iter().chain(kind.hidden_by);
        all.filter(move |cause| *cause != self)
    }
}

/// Defines [`ProblemCode`] from sections of rows.
macro_rules! problems {
    ($(hidden_by $section:tt { $(
        $constant:ident = $name:literal, $scope:ident, $($level:ident)|+, $meaning:literal
        $({ $($field:ident: $value:expr,)* })?;
    )* })*) => {
        super::code::codes! {
            /// The stable identifier of the kind of a problem.
            pub struct ProblemCode { $($($constant = $name, $scope, $meaning;)*)* }
        }

        impl ProblemCode {
            /// The rows in the order of [`Self::ALL`].
            pub(super) const KINDS: &[ProblemKind] = &[$($(ProblemKind {
                levels: &[$(Level::$level),+],
                section_hidden_by: &$section,
                $($($field: $value,)*)?
                ..ProblemKind::DEFAULT
            },)*)*];
        }
    };
}

pub(super) use problems;
