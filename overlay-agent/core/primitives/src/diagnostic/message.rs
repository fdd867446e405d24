//! Human-readable messages that consist of a description and an optional remedy.
//!
//! An error is displayed as `description: remedy`, and the API returns the two parts in separate
//! fields. An error type marks the start of its remedy by writing `{REMEDY}` in place of the colon:
//!
//! ```text
//! #[error("network {name} exists{REMEDY}choose another name")]
//! ```
//!
//! [`Message::from_display`] formats the error and records where that separator was written. It
//! does not search the text, so neither the wording nor a colon in user input can move the
//! boundary. The boundary is preserved when one error wraps another. `to_string` loses it, so store
//! a [`Message`] instead of a `String`.
//!
//! The Rust API of release 0.5 offers `REMEDY` and `ApiError::from_error` for any `Display` value,
//! so a trait or a field could only be a second mechanism.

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
    /// Returns the text of the separator.
    ///
    /// `fmt` cannot pass metadata, so [`Recorder`] recognises a separator by the address of this
    /// string. The string is heap-allocated, because the linker may merge equal literals.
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

/// A description of a failure with an optional remedy. It displays exactly like the value that it
/// was created from.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Message {
    description: String,
    remedy: Option<(RemedySeparator, String)>,
}

impl Message {
    /// Formats `value` and splits the text at the remedy separator. If there are several
    /// separators, the last one starts the remedy.
    pub fn from_display(value: &(impl fmt::Display + ?Sized)) -> Self {
        let mut recorder = Recorder::default();
        // Writing to the recorder cannot fail. If formatting `value` fails, keep the text written
        // so far.
        let _partial = write!(recorder, "{value}");
        recorder.0
    }

    /// Returns the text before the remedy.
    pub fn description(&self) -> &str {
        &self.description
    }

    /// Returns the advice for the operator, or an empty string if the message has no remedy.
    pub fn remedy(&self) -> &str {
        self.remedy.as_ref().map_or("", |(_, remedy)| remedy)
    }

    /// Sets or replaces the remedy, and keeps the description.
    #[must_use]
    pub fn with_remedy(mut self, remedy: impl Into<String>) -> Self {
        let separator = self.remedy.map_or(REMEDY, |(separator, _)| separator);
        self.remedy = Some((separator, remedy.into()));
        self
    }

    /// Appends `advice` to the remedy. A message without a remedy gets `advice` as its remedy.
    #[must_use]
    pub fn and_remedy(self, advice: &str) -> Self {
        let remedy = match self.remedy() {
            "" => advice.to_owned(),
            first => format!("{first}; {advice}"),
        };
        self.with_remedy(remedy)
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

/// Creates a message without a remedy.
impl From<String> for Message {
    fn from(description: String) -> Self {
        Self {
            description,
            remedy: None,
        }
    }
}

/// Creates a message without a remedy.
impl From<&str> for Message {
    fn from(description: &str) -> Self {
        description.to_owned().into()
    }
}

/// Serializes the message as a single string, so the receiver sees the remedy as part of the
/// description.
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

    /// A regex for random text that can contain the same characters as the remedy separators.
    const TEXT: &str = "(: |; remedy: |[a-zA-Z`. ]){0,8}";

    proptest! {
        #[test]
        fn error_message_splits_into_description_and_remedy_whatever_its_wording(what in TEXT, remedy in TEXT) {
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
    fn diagnostic_message_has_the_wire_format_of_a_string() {
        let message = Message::from("full").with_remedy("wait");
        let bytes = postcard::to_vec(&message).unwrap();
        assert_eq!(bytes, postcard::to_vec("full: wait").unwrap());
        let received: Message = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(received.to_string(), "full: wait");
    }
}
