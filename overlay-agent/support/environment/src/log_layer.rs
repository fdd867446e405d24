//! Escapes terminal control characters in log events before they reach any output: text, JSON or
//! the journal.

use std::{error::Error, fmt, fmt::Write as _};

use overlay_primitives::text::visible;
use tracing::{
    Event, Metadata, Subscriber,
    field::{Field, Value, Visit, display},
    level_filters::LevelFilter,
    span,
    subscriber::Interest,
};
use tracing_subscriber::{Layer, layer::Context};

use crate::log_targets;

/// Wraps an output layer, gives its events their [stable targets](log_targets), and escapes the
/// control characters in its events. Newlines in fields are escaped too, so that an untrusted name
/// cannot forge a log line. The message itself may span several lines.
pub struct EscapingLayer<L> {
    inner: L,
    /// Whether to append the fields to the message, for outputs whose readers see only the message.
    fields_in_message: bool,
}

impl<L> EscapingLayer<L> {
    pub const fn new(inner: L) -> Self {
        Self {
            inner,
            fields_in_message: false,
        }
    }

    /// Like [`Self::new`], but also appends the fields to the message. Use it for an output that
    /// stores the fields but displays only the message.
    pub const fn with_fields_in_message(inner: L) -> Self {
        Self {
            inner,
            fields_in_message: true,
        }
    }
}

impl<S: Subscriber, L: Layer<S>> Layer<S> for EscapingLayer<L> {
    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let fields = if self.fields_in_message {
            let mut fields = FieldFormatter(String::new());
            event.record(&mut fields);
            fields.0
        } else {
            String::new()
        };
        let mut escaped = EscapedValues {
            values: Vec::new(),
            message_suffix: fields,
        };
        event.record(&mut escaped);
        let Some((first, _)) = escaped.values.first() else {
            return self.inner.on_event(event, context);
        };
        // `tracing` accepts only a fixed-size array here. Its macros allow at most 32 fields.
        let mut values: [(&Field, Option<&dyn Value>); 32] = [(first, None); 32];
        for (slot, (field, value)) in values.iter_mut().zip(&escaped.values) {
            *slot = (field, Some(&**value));
        }
        let metadata = log_targets::translate(event.metadata()).unwrap_or(event.metadata());
        let values = metadata.fields().value_set(&values);
        self.inner.on_event(&Event::new(metadata, &values), context);
    }

    fn on_layer(&mut self, subscriber: &mut S) {
        self.inner.on_layer(subscriber);
    }

    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        self.inner.register_callsite(metadata)
    }

    fn enabled(&self, metadata: &Metadata<'_>, context: Context<'_, S>) -> bool {
        self.inner.enabled(metadata, context)
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        self.inner.max_level_hint()
    }

    fn on_new_span(&self, span: &span::Attributes<'_>, id: &span::Id, context: Context<'_, S>) {
        self.inner.on_new_span(span, id, context);
    }

    fn on_record(&self, span: &span::Id, values: &span::Record<'_>, context: Context<'_, S>) {
        self.inner.on_record(span, values, context);
    }

    fn on_enter(&self, id: &span::Id, context: Context<'_, S>) {
        self.inner.on_enter(id, context);
    }

    fn on_exit(&self, id: &span::Id, context: Context<'_, S>) {
        self.inner.on_exit(id, context);
    }

    fn on_close(&self, id: span::Id, context: Context<'_, S>) {
        self.inner.on_close(id, context);
    }
}

fn is_message(field: &Field) -> bool {
    field.name() == "message"
}

/// Formats all fields of an event except the message, as text to append to the message.
struct FieldFormatter(String);

impl Visit for FieldFormatter {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if !is_message(field) {
            let value = format!("{value:?}");
            let _ = write!(self.0, " {field}={}", visible::escape_line(&value));
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn Error + 'static)) {
        self.record_debug(field, &format_args!("{value}"));
    }
}

/// Collects escaped copies of an event's field values.
struct EscapedValues {
    values: Vec<(Field, Box<dyn Value>)>,
    message_suffix: String,
}

impl EscapedValues {
    fn push(&mut self, field: &Field, value: impl Value + 'static) {
        self.values.push((field.clone(), Box::new(value)));
    }
}

impl Visit for EscapedValues {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        let text = if is_message(field) {
            visible::escape_text(&text).into_owned() + &self.message_suffix
        } else {
            visible::escape_line(&text).into_owned()
        };
        self.push(field, display(text));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if is_message(field) || visible::escape_line(value) != value {
            self.record_debug(field, &format_args!("{value}"));
        } else {
            // The text format quotes a string, but not a formatted value.
            self.push(field, value.to_owned());
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn Error + 'static)) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.push(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, value);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read as _, Seek as _},
        sync::Arc,
    };

    use tracing_subscriber::{Registry, fmt, layer::SubscriberExt as _};

    use super::*;

    /// Logs one event with control characters and one without through `output`, and returns the
    /// contents of `file`.
    fn log_sample_events(
        output: EscapingLayer<impl Layer<Registry> + Send + Sync>,
        mut file: &std::fs::File,
    ) -> String {
        let subscriber = tracing_subscriber::registry().with(output);
        tracing::subscriber::with_default(subscriber, || {
            let name = "a\u{1b}[2J\u{202e}b\nERROR forged";
            let error = std::io::Error::other(name);
            let by_error: &(dyn Error + 'static) = &error;
            tracing::warn!(name, debugged = ?name, %error, by_error, number = 7, is = true, "of {name}");
            tracing::warn!(name = "Zürich", "plain");
        });
        file.rewind().unwrap();
        let mut text = String::new();
        file.read_to_string(&mut text).unwrap();
        text
    }

    #[test]
    fn text_and_json_logs_escape_control_characters() {
        let file = Arc::new(tempfile::tempfile().unwrap());
        let layer = fmt::layer().with_ansi(false).with_writer(file.clone());
        let text = log_sample_events(EscapingLayer::new(layer), &file);
        assert!(
            !text.contains(|c| visible::is_control(c) && c != '\n'),
            "{text}"
        );
        for part in [
            r"name=a\u001b[2J\u202eb\u000aERROR forged",
            "number=7 is=true",
            r"of a\u001b[2J\u202eb",
            "plain name=\"Zürich\"",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }

        let file = Arc::new(tempfile::tempfile().unwrap());
        let layer = fmt::layer()
            .json()
            .flatten_event(true)
            .with_writer(file.clone());
        let text = log_sample_events(EscapingLayer::new(layer), &file);
        assert!(
            !text.contains(|c| visible::is_control(c) && c != '\n'),
            "{text}"
        );
        let lines: Vec<serde_json::Value> = text
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!(lines.len(), 2, "{text}");
        assert_eq!(
            (&lines[0]["number"], &lines[0]["is"]),
            (&7.into(), &true.into())
        );
    }

    #[test]
    fn message_only_log_output_appends_fields_to_message() {
        let file = Arc::new(tempfile::tempfile().unwrap());
        let layer = fmt::layer()
            .json()
            .flatten_event(true)
            .with_writer(file.clone());
        let text = log_sample_events(EscapingLayer::with_fields_in_message(layer), &file);
        let lines: Vec<serde_json::Value> = text
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        let message = lines[0]["message"].as_str().unwrap();
        assert!(message.ends_with(" number=7 is=true"), "{message}");
        let (_, fields) = message.split_once(" name=").unwrap();
        assert!(!fields.contains(visible::is_control), "{message}");
        assert_eq!(fields.matches("ERROR forged").count(), 4, "{message}");
        assert_eq!(lines[0]["number"], 7);
        assert_eq!(lines[1]["message"], "plain name=\"Zürich\"");
        assert_eq!(lines[1]["name"], "Zürich");
    }
}
