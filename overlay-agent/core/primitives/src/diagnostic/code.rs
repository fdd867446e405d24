//! The macro and types with which the tables of problem codes and event codes are defined.

/// Specifies which networks the text of a problem or event can reveal information about. This
/// determines whether a worker may read the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// The text describes hosts, the underlay or the cluster, and contains nothing from inside a
    /// network.
    Node,
    /// The text describes only the networks listed as its subjects, including their endpoints and
    /// services.
    Subjects,
    /// The text can describe any network, for example because it quotes the kernel. Use this scope
    /// when in doubt.
    Any,
}

/// The name, scope and description of one problem code or event code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CodeInfo {
    /// The code as it appears in JSON.
    pub name: &'static str,
    pub scope: Scope,
    /// The description in `docs/reference/codes.md`.
    pub meaning: &'static str,
}

/// Defines a code type with one constant per table entry. Each entry has the form
/// `CONSTANT = "name", Scope, "meaning";`.
///
/// The type wraps a string instead of being an enum, so that an agent can forward the codes of
/// newer releases unchanged.
macro_rules! codes {
    ($(#[$doc:meta])* pub struct $type:ident { $($constant:ident = $name:literal, $scope:ident, $meaning:literal;)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
        #[serde(transparent)]
        pub struct $type(std::borrow::Cow<'static, str>);

        impl $type {
            $(#[doc = $meaning] pub const $constant: Self = Self(std::borrow::Cow::Borrowed($name));)*

            /// The placeholder for a missing code. Releases before 0.5 send no codes.
            pub const UNKNOWN: Self = Self(std::borrow::Cow::Borrowed("unknown"));

            /// Every code that this release reports.
            pub const ALL: &[$crate::diagnostic::CodeInfo] = &[$($crate::diagnostic::CodeInfo {
                name: $name,
                scope: $crate::diagnostic::Scope::$scope,
                meaning: $meaning,
            },)*];

            /// Returns the code's scope, or the widest scope if this release does not know the
            /// code.
            pub fn scope(&self) -> $crate::diagnostic::Scope {
                let row = Self::ALL.iter().find(|row| row.name == self.0);
                row.map_or($crate::diagnostic::Scope::Any, |row| row.scope)
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl Default for $type {
            fn default() -> Self {
                Self::UNKNOWN
            }
        }
    };
}

pub(super) use codes;
