//! A YAML or JSON document as a tree of values with line numbers.

use std::rc::Rc;

/// A value and its position. Clones share their contents, so an alias costs no memory.
#[derive(Debug, Clone)]
pub(super) struct Node {
    /// The line of the value, or of its key in a mapping. It is 0 if the value is not from a file.
    pub line: usize,
    pub value: Value,
}

/// A key of a mapping, and its value.
pub(super) type Entry = (Rc<str>, Node);

#[derive(Debug, Clone)]
pub(super) enum Value {
    Null,
    /// An unquoted scalar as it was written. Its field decides whether it is a number or text.
    Plain(Rc<str>),
    /// A scalar that can only be text.
    Quoted(Rc<str>),
    List(Rc<[Node]>),
    /// The entries in the order of the file. Their keys are unique.
    Mapping(Rc<[Entry]>),
}

impl From<&serde_json::Value> for Node {
    fn from(json: &serde_json::Value) -> Self {
        use serde_json::Value as Json;
        let value = match json {
            Json::Null => Value::Null,
            Json::Bool(_) | Json::Number(_) => Value::Plain(json.to_string().into()),
            Json::String(text) => Value::Quoted(text.as_str().into()),
            Json::Array(items) => Value::List(items.iter().map(Self::from).collect()),
            Json::Object(entries) => Value::Mapping(
                (entries.iter())
                    .map(|(key, value)| (Rc::from(key.as_str()), Self::from(value)))
                    .collect(),
            ),
        };
        Self { line: 0, value }
    }
}
