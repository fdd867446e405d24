//! Text for people, with the position of its remedy.
//!
//! An error prints as "what went wrong: what to do", and the API returns the two parts in separate fields. The author of
//! the error declares where the remedy starts by writing `{REMEDY}` in place of the colon:
//!
//! ```text
//! #[error("network {name} exists{REMEDY}choose another name")]
//! ```
//!
//! [`Message::from_display`] formats the error and records where that separator was written. It does not search the text, so
//! neither the wording nor a colon in a user's input moves the boundary. The boundary survives errors that wrap other
//! errors. It does not survive `to_string`, so store a [`Message`] instead of a `String`.

use std::{
    fmt::{self, Write as _},
    sync::LazyLock,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Prints `: ` and marks the rest of the text as the remedy.
pub const REMEDY: RemedySeparator = RemedySeparator::Colon;
/// Prints `; remedy: ` and marks the rest of the text as the remedy.
pub const LABELLED_REMEDY: RemedySeparator = RemedySeparator::Labelled;

/// The text between a description and its remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RemedySeparator {
    Colon,
    Labelled,
}

impl RemedySeparator {
    /// The text of the separator. `fmt` has no channel for metadata, so [`Recorder`] recognises a separator by the address
    /// of this string. The string is on the heap because the linker may merge equal literals.
    fn text(self) -> &'static str {
        static COLON: LazyLock<String> = LazyLock::new(|| ": ".to_owned());
        static LABELLED: LazyLock<String> = LazyLock::new(|| "; remedy: ".to_owned());
        match self {
            Self::Colon => &COLON,
            Self::Labelled => &LABELLED,
        }
    }
}

impl fmt::Display for RemedySeparator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

/// A description of what went wrong, and optionally a remedy. It prints exactly like the value that it was made from.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Message {
    description: String,
    remedy: Option<(RemedySeparator, String)>,
}

impl Message {
    /// Formats `value`. If it writes several separators, the last one starts the remedy.
    pub fn from_display(value: &(impl fmt::Display + ?Sized)) -> Self {
        let mut recorder = Recorder::default();
        // The recorder never fails. If `value` does, the message is the text up to that point.
        let _partial = write!(recorder, "{value}");
        recorder.0
    }

    /// The text before the remedy.
    pub fn description(&self) -> &str {
        &self.description
    }

    /// What the operator can do; empty if the message has no remedy.
    pub fn remedy(&self) -> &str {
        self.remedy.as_ref().map_or("", |(_, remedy)| remedy)
    }

    /// The same description with a different remedy.
    #[must_use]
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        let separator = self.remedy.map_or(REMEDY, |(separator, _)| separator);
        self.remedy = Some((separator, remedy.into()));
        self
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.description)?;
        match &self.remedy {
            Some((separator, remedy)) => write!(f, "{separator}{remedy}"),
            None => Ok(()),
        }
    }
}

/// A message without a remedy.
impl From<String> for Message {
    fn from(description: String) -> Self {
        Self {
            description,
            remedy: None,
        }
    }
}

/// A message without a remedy.
impl From<&str> for Message {
    fn from(description: &str) -> Self {
        description.to_owned().into()
    }
}

/// On the wire a message is one string, so the receiver gets the remedy as part of the description.
impl Serialize for Message {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_string())
    }
}

impl<'de> Deserialize<'de> for Message {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(Self::from)
    }
}

/// Collects formatted text into a [`Message`].
#[derive(Default)]
struct Recorder(Message);

impl fmt::Write for Recorder {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let Self(message) = self;
        let mut separators = [REMEDY, LABELLED_REMEDY].into_iter();
        let separator = separators.find(|separator| std::ptr::eq(separator.text(), text));
        match (separator, &mut message.remedy) {
            (Some(separator), _) => {
                message.description = message.to_string();
                message.remedy = Some((separator, String::new()));
            }
            (None, Some((_, remedy))) => remedy.push_str(text),
            (None, None) => message.description.push_str(text),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    enum Inner {
        #[error("{0}{REMEDY}{1}")]
        WithRemedy(String, String),
        #[error("cannot read {0}: {1}")]
        WithCause(String, String),
    }

    #[derive(Debug, thiserror::Error)]
    enum Outer {
        #[error(transparent)]
        Transparent(Inner),
        #[error("cannot start: {0}")]
        Prefixed(Message),
        #[error("cannot start ({0}){LABELLED_REMEDY}try again")]
        OwnRemedy(Inner),
    }

    /// Text that contains what the separators print.
    const TEXT: &str = "(: |; remedy: |[a-zA-Z`. ]){0,8}";

    proptest! {
        #[test]
        fn wording_does_not_move_the_start_of_the_remedy(what in TEXT, remedy in TEXT) {
            let inner = || Inner::WithRemedy(what.clone(), remedy.clone());
            let cause = Inner::WithCause(what.clone(), remedy.clone());
            for (error, description, remedy) in [
                (Outer::Transparent(inner()), what.clone(), remedy.as_str()),
                (Outer::Prefixed(Message::from_display(&inner())), format!("cannot start: {what}"), remedy.as_str()),
                (Outer::OwnRemedy(inner()), format!("cannot start ({what}: {remedy})"), "try again"),
                (Outer::Transparent(cause), format!("cannot read {what}: {remedy}"), ""),
            ] {
                let message = Message::from_display(&error);
                prop_assert_eq!(message.description(), description);
                prop_assert_eq!(message.remedy(), remedy);
                prop_assert_eq!(message.to_string(), error.to_string());
            }
        }
    }

    #[test]
    fn a_message_has_the_wire_format_of_a_string() {
        let message = Message::from("full").with_remedy("wait");
        let bytes = postcard::to_stdvec(&message).unwrap();
        assert_eq!(bytes, postcard::to_stdvec("full: wait").unwrap());
        let received: Message = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(received.to_string(), "full: wait");
    }
}
