//! Loads YAML documents, which include JSON, within the limits of a policy file.
//!
//! This module reads the parser's events instead of using serde. A later check needs the line of
//! every value, and a label needs the original text of a scalar such as `1.10`.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
};

use serde_saphyr::granit_parser::{
    self, ErrorKind, Event, Parser, ScalarStyle, ScanError, StrInput,
};

use super::{
    MAX_DEPTH, MAX_FILE_BYTES, MAX_VALUES,
    error::{PolicyFileError, quote},
    tree::{Entry, Node, Value},
};

/// The key whose value is merged into the enclosing mapping (yaml.org/type/merge.html).
const MERGE_KEY: &str = "<<";

/// The size of a value with all of its aliases expanded.
#[derive(Clone, Copy, Default)]
struct Size {
    values: usize,
    bytes: usize,
    /// The number of nested lists and mappings.
    depth: usize,
}

impl Size {
    fn add_child(&mut self, child: Self) {
        self.values += child.values;
        self.bytes += child.bytes;
        self.depth = self.depth.max(child.depth + 1);
    }
}

/// Reads the documents of a file one at a time.
pub(super) struct Documents<'a> {
    text: &'a str,
    parser: Parser<'a, StrInput<'a>>,
    /// The complete values of the current document that have an anchor, by the anchor's ID.
    anchors: BTreeMap<usize, (Value, Size)>,
    /// The size of everything that has been read.
    total: Size,
    duplicate_key_remedy: &'static str,
    allows_custom_tags: bool,
}

/// Checks the syntax and the limits of a file that may have only one document. Aliases are counted
/// without being expanded, so the check takes little time even for an alias bomb.
pub fn check_single_document(text: &str) -> Result<(), PolicyFileError> {
    let mut documents = Documents::new(text);
    documents.duplicate_key_remedy = "remove one of the two, or start the next item with `- `";
    // Release 0.5 accepts custom tags in a cluster file.
    documents.allows_custom_tags = true;
    documents.next_document()?;
    match documents.next_document()? {
        None => Ok(()),
        Some(second) => Err(PolicyFileError::at(
            second.line,
            "the file has a second YAML document",
            "remove the line `---`, and merge the lists",
        )),
    }
}

impl<'a> Documents<'a> {
    pub fn new(text: &'a str) -> Self {
        let options = granit_parser::options! { emit_comments: false };
        Self {
            text,
            parser: Parser::new_from_str_with_options(text, options),
            anchors: BTreeMap::new(),
            total: Size::default(),
            duplicate_key_remedy: "remove one of the two, or separate two policies with a line `---`",
            allows_custom_tags: false,
        }
    }

    /// Returns the next document that is not empty.
    pub fn next_document(&mut self) -> Result<Option<Node>, PolicyFileError> {
        loop {
            let Some((event, line)) = self.event()? else {
                return Ok(None);
            };
            if event.is_node() {
                self.anchors.clear();
                let (value, _) = self.value(&event, line, 0)?;
                if !matches!(value, Value::Null) {
                    return Ok(Some(Node { line, value }));
                }
            }
        }
    }

    /// Returns the next event and its line, or `None` after the end of the text.
    fn event(&mut self) -> Result<Option<(Event<'a>, usize)>, PolicyFileError> {
        match self.parser.next_event() {
            Some(Ok((event, span))) => {
                Ok(Some((event, span.tag_start.unwrap_or(span.start).line())))
            }
            Some(Err(error)) => Err(syntax_error(self.text, &error)),
            None => Ok(None),
        }
    }

    /// Returns the next event inside a list or a mapping.
    fn nested_event(&mut self) -> Result<(Event<'a>, usize), PolicyFileError> {
        self.event()?.ok_or_else(|| {
            let line = self.text.lines().count();
            PolicyFileError::at(line, "the file ends inside a value", "complete the value")
        })
    }

    /// Reads the value that `event` starts. `depth` lists and mappings enclose the value.
    fn value(
        &mut self,
        event: &Event<'_>,
        line: usize,
        depth: usize,
    ) -> Result<(Value, Size), PolicyFileError> {
        let tag = event.tag();
        if let Some(tag) = tag.filter(|it| !self.allows_custom_tags && it.core_suffix().is_none()) {
            let problem = format!("the YAML tag {} is not supported", quote(&tag.original()));
            return Err(PolicyFileError::at(
                line,
                problem,
                "put text that starts with ! in quotes",
            ));
        }
        let mut size = Size {
            values: 1,
            ..Size::default()
        };
        let value = match event {
            Event::Scalar {
                value: text, style, ..
            } => {
                size.bytes = text.len();
                self.count(size, line, depth)?;
                let is_text = tag.is_some_and(|it| it.core_suffix() == Some("str"));
                scalar(text, is_text || !matches!(style, ScalarStyle::Plain { .. }))
            }
            Event::SequenceStart { .. } => {
                size.depth = 1;
                self.count(size, line, depth)?;
                self.list(&mut size, depth + 1)?
            }
            Event::MappingStart { .. } => {
                size.depth = 1;
                self.count(size, line, depth)?;
                self.mapping(&mut size, depth + 1)?
            }
            _ => {
                let anchored = event.alias_id().and_then(|id| self.anchors.get(&id));
                let Some((value, size)) = anchored.cloned() else {
                    let problem = "the alias refers to a value that contains it";
                    return Err(PolicyFileError::at(line, problem, "remove the alias"));
                };
                self.count(size, line, depth)?;
                return Ok((value, size));
            }
        };
        if let Some(id) = event.anchor_id() {
            self.anchors.insert(id, (value.clone(), size));
        }
        Ok((value, size))
    }

    fn list(&mut self, size: &mut Size, depth: usize) -> Result<Value, PolicyFileError> {
        let mut items = Vec::new();
        loop {
            let (event, line) = self.nested_event()?;
            if !event.is_node() {
                return Ok(Value::List(items.into()));
            }
            let (value, item_size) = self.value(&event, line, depth)?;
            size.add_child(item_size);
            items.push(Node { line, value });
        }
    }

    fn mapping(&mut self, size: &mut Size, depth: usize) -> Result<Value, PolicyFileError> {
        let (mut entries, mut merged) = (Vec::new(), Vec::new());
        let mut keys = BTreeSet::new();
        loop {
            let (event, line) = self.nested_event()?;
            if !event.is_node() {
                break;
            }
            let (key, key_size) = self.value(&event, line, depth)?;
            let is_merge = matches!(&key, Value::Plain(it) if &**it == MERGE_KEY);
            let (Value::Plain(key) | Value::Quoted(key)) = key else {
                let remedy = "put the key in quotes, or render the file first if it is a template";
                return Err(PolicyFileError::at(line, "a key is not text", remedy));
            };
            if !keys.insert(key.clone()) {
                let problem = format!("the key {} occurs twice in one mapping", quote(&key));
                return Err(PolicyFileError::at(
                    line,
                    problem,
                    self.duplicate_key_remedy,
                ));
            }
            let (event, value_line) = self.nested_event()?;
            let (value, value_size) = self.value(&event, value_line, depth)?;
            size.add_child(key_size);
            size.add_child(value_size);
            match is_merge {
                true => merged = merged_entries(&value, line)?,
                false => entries.push((key, Node { line, value })),
            }
        }
        // The mapping's own keys take precedence, and then those that were merged first.
        entries.extend(
            merged
                .into_iter()
                .filter(|(key, _)| keys.insert(key.clone())),
        );
        Ok(Value::Mapping(entries.into()))
    }

    /// Adds a value to the total, and checks the limits.
    fn count(&mut self, size: Size, line: usize, depth: usize) -> Result<(), PolicyFileError> {
        self.total.add_child(size);
        let excess = if depth + size.depth > MAX_DEPTH {
            return Err(too_deep(line));
        } else if self.total.values > MAX_VALUES {
            format!("{MAX_VALUES} keys and values")
        } else if self.total.bytes > MAX_FILE_BYTES {
            format!("{} MiB of text", MAX_FILE_BYTES >> 20)
        } else {
            return Ok(());
        };
        let problem = format!("the file has more than {excess}, with its aliases expanded");
        Err(PolicyFileError::at(
            line,
            problem,
            "divide it into several files",
        ))
    }
}

fn scalar(text: &str, is_quoted: bool) -> Value {
    match text {
        _ if is_quoted => Value::Quoted(Rc::from(text)),
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        _ => Value::Plain(Rc::from(text)),
    }
}

/// Returns the entries that the value of a merge key contributes.
fn merged_entries(value: &Value, line: usize) -> Result<Vec<Entry>, PolicyFileError> {
    let sources: Vec<&Value> = match value {
        Value::List(items) => items.iter().map(|it| &it.value).collect(),
        _ => vec![value],
    };
    let mut merged = Vec::new();
    for source in sources {
        let Value::Mapping(entries) = source else {
            let problem = "the value of the merge key << is not a mapping";
            return Err(PolicyFileError::at(
                line,
                problem,
                "refer to a mapping's anchor",
            ));
        };
        merged.extend_from_slice(entries);
    }
    Ok(merged)
}

fn too_deep(line: usize) -> PolicyFileError {
    let problem = format!("lists and mappings are nested more than {MAX_DEPTH} levels deep");
    PolicyFileError::at(line, problem, "check that this is the right file")
}

fn syntax_error(text: &str, error: &ScanError) -> PolicyFileError {
    let line = error.marker().line();
    let suspect_lines = match error.kind() {
        ErrorKind::RecursionLimitExceeded => return too_deep(line),
        ErrorKind::UnknownAnchor => {
            let remedy =
                "define the anchor before this line, or put text that starts with * in quotes";
            return PolicyFileError::at(line, "the alias has no anchor", remedy);
        }
        // The parser reports the start of the scalar that precedes the tab.
        ErrorKind::TabInPlainScalar => usize::MAX,
        // JSON may be indented with tabs.
        _ if text.trim_start().starts_with('{') => 0,
        _ => 1,
    };
    let lines = text.lines().enumerate().skip(line.saturating_sub(1));
    let with_tab = lines
        .take(suspect_lines)
        .find(|(_, it)| it.trim_start_matches(' ').starts_with('\t') && !it.trim().is_empty());
    match with_tab {
        Some((index, _)) => PolicyFileError::at(
            index + 1,
            "the line is indented with a tab, which YAML does not allow",
            "indent it with spaces",
        ),
        None => PolicyFileError::at(
            line,
            "the file is not valid YAML or JSON",
            "check the indentation, quotes and brackets up to this line",
        ),
    }
}
