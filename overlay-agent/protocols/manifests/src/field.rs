//! Typed access to the values of a document, with errors that name the field and its line.

use std::fmt;

use overlay_primitives::text::{
    mistake::{closest_word, find_mistake},
    visible::escape_line,
};

use super::{
    error::{MAX_QUOTED, PolicyFileError, quote},
    tree::{Entry, Node, Value},
};

/// A value and its path, which displays like `spec.ingress[0].from[1]`.
#[derive(Clone, Copy)]
pub(super) struct Field<'a> {
    pub node: &'a Node,
    parent: Option<&'a Field<'a>>,
    pub key: &'a str,
    /// The position in the list that `key` holds.
    index: Option<usize>,
}

impl<'a> Field<'a> {
    /// Starts a path. `key` is empty for a whole document.
    pub const fn root(node: &'a Node, key: &'a str) -> Self {
        Self {
            node,
            parent: None,
            key,
            index: None,
        }
    }

    const fn is_document(&self) -> bool {
        self.parent.is_none() && self.key.is_empty()
    }

    /// Returns an error whose text starts with the path.
    pub fn error(&self, problem: impl fmt::Display, remedy: impl Into<String>) -> PolicyFileError {
        PolicyFileError::at(self.node.line, format!("{self} {problem}"), remedy)
    }

    /// Returns the error for a scalar that is not `expected`.
    pub fn invalid(&self, expected: &str, remedy: impl Into<String>) -> PolicyFileError {
        let text = self.text().unwrap_or_default();
        let remedy = find_mistake(text).map_or_else(|| remedy.into(), |it| it.to_string());
        self.error(
            format!("is {}, which is not {expected}", quote(text)),
            remedy,
        )
    }

    fn wrong_type(&self, expected: &str, remedy: &str) -> PolicyFileError {
        let found = match &self.node.value {
            Value::Null => "empty".to_owned(),
            Value::Plain(text) | Value::Quoted(text) => quote(text),
            Value::List(_) => "a list".to_owned(),
            Value::Mapping(_) => "a mapping".to_owned(),
        };
        self.error(format!("must be {expected}, but is {found}"), remedy)
    }

    pub const fn is_null(&self) -> bool {
        matches!(self.node.value, Value::Null)
    }

    pub fn text(&self) -> Result<&'a str, PolicyFileError> {
        match &self.node.value {
            Value::Plain(text) | Value::Quoted(text) => Ok(text),
            _ => Err(self.wrong_type("a single value", "write the value after the colon")),
        }
    }

    /// Returns the value that `choices` has for this field's text.
    pub fn one_of<T: Copy>(&self, choices: &[(&str, T)]) -> Result<T, PolicyFileError> {
        let text = self.text()?;
        if let Some((_, value)) = choices.iter().find(|(name, _)| *name == text) {
            return Ok(*value);
        }
        let names = Vec::from_iter(choices.iter().map(|(name, _)| *name));
        let remedy = match closest_word(text, &names) {
            Some(meant) => format!("did you mean \"{meant}\"?"),
            None => format!("use one of {}", names.join(", ")),
        };
        Err(self.invalid("supported", remedy))
    }

    /// Returns the entries of a mapping. Null counts as an empty mapping.
    fn mapping(&self) -> Result<&'a [Entry], PolicyFileError> {
        match &self.node.value {
            Value::Null => Ok(&[]),
            Value::Mapping(entries) => Ok(entries),
            _ => Err(self.wrong_type("a mapping", "write `KEY: VALUE`, without a leading dash")),
        }
    }

    pub fn check_mapping(&self) -> Result<(), PolicyFileError> {
        self.mapping().map(|_| ())
    }

    /// Checks that this is a mapping whose keys are all in `known`.
    pub fn check_keys(&self, known: &[&str]) -> Result<(), PolicyFileError> {
        let mut entries = self.mapping()?.iter();
        let Some((key, node)) = entries.find(|(key, _)| !known.contains(&&**key)) else {
            return Ok(());
        };
        let remedy = match closest_word(key, known) {
            Some(meant) => format!("did you mean \"{meant}\"?"),
            None => format!(
                "check its spelling and indentation; the fields here are {}",
                known.join(", ")
            ),
        };
        let problem = format!("{self} has the unknown field {}", quote(key));
        Err(PolicyFileError::at(node.line, problem, remedy))
    }

    /// Returns the fields of a mapping, including those that are null.
    pub fn entries(&self) -> Result<Vec<Field<'_>>, PolicyFileError> {
        let entries = self.mapping()?.iter();
        Ok(entries
            .map(|(key, node)| self.child(key, None, node))
            .collect())
    }

    /// Returns a field of a mapping. As in Kubernetes, a null field counts as missing.
    pub fn get(&self, key: &str) -> Option<Field<'_>> {
        let (key, node) = self.mapping().ok()?.iter().find(|(it, _)| &**it == key)?;
        Some(self.child(key, None, node)).filter(|it| !it.is_null())
    }

    pub fn require(&self, key: &str) -> Result<Field<'_>, PolicyFileError> {
        self.get(key)
            .ok_or_else(|| self.error(format!("has no {key}"), "add this field"))
    }

    /// Returns the items of the list in the field `key`. A missing list counts as empty.
    pub fn list(&self, key: &str) -> Result<Vec<Field<'_>>, PolicyFileError> {
        let Some(list) = self.get(key) else {
            return Ok(Vec::new());
        };
        let Value::List(nodes) = &list.node.value else {
            return Err(list.wrong_type("a list", "start each item with a dash and a space"));
        };
        let mut items = Vec::with_capacity(nodes.len());
        for (index, node) in nodes.iter().enumerate() {
            let item = self.child(list.key, Some(index), node);
            // Kubernetes reads a stray dash in a list of rules as a rule that allows everything.
            if item.is_null() {
                return Err(item.error("is empty", "remove the dash, or write the item after it"));
            }
            items.push(item);
        }
        Ok(items)
    }

    const fn child<'b>(&'b self, key: &'b str, index: Option<usize>, node: &'b Node) -> Field<'b> {
        Field {
            node,
            parent: Some(self),
            key,
            index,
        }
    }
}

impl fmt::Display for Field<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_document() {
            return f.write_str("the document");
        }
        if let Some(parent) = self.parent.filter(|it| !it.is_document()) {
            write!(f, "{parent}.")?;
        }
        f.write_str(&escape_line(&format!("{:.MAX_QUOTED$}", self.key)))?;
        match self.index {
            Some(index) => write!(f, "[{index}]"),
            None => Ok(()),
        }
    }
}
