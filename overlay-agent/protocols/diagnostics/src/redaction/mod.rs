//! Removes the operator's secrets from a support bundle.
//!
//! The agent never prints its own secrets, but it repeats labels, selectors and URLs, and any of them
//! may hold a secret. A document therefore keeps only the text of the fields that `fields` lists as
//! public. Messages and logs lose the values that the documents have lost, and the parts that `text`
//! finds.

mod fields;
mod text;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use serde_json::Value;

use self::fields::{FieldKind, PUBLIC_LABELS};

const REDACTED: &str = "[redacted]";
/// Replaces the text of a field that `fields` does not list.
const UNCLASSIFIED: &str = "[unclassified]";
/// Minimum length of a private value that is also searched in messages. Shorter values, such as
/// `true` or `web`, occur in ordinary text.
const MIN_SEARCHED_LEN: usize = 8;
/// Maximum length of a line in bytes. It limits the work that another node's file can cause.
const MAX_LINE_LEN: usize = 4096;

/// Redacts the files of one bundle, or one node's part of it.
#[derive(Default)]
pub struct Redactor {
    is_numbered: bool,
    /// The number of each private value.
    private: BTreeMap<String, usize>,
    /// The lengths of the private values by their first bytes.
    lengths: BTreeMap<[u8; MIN_SEARCHED_LEN], BTreeSet<usize>>,
    /// The words that the documents show.
    names: BTreeSet<String>,
}

impl Redactor {
    /// Returns a redactor that gives equal values the same number, so that a reader can still match
    /// selectors with labels. Unlike a hash, a number does not help to guess the value.
    pub fn numbered() -> Self {
        Self {
            is_numbered: true,
            ..Self::default()
        }
    }

    /// Records the names and the private values in `document`, for the messages in all later files.
    pub fn learn(&mut self, document: &Value) {
        self.visit(&mut document.clone(), "", FieldKind::Structure);
    }

    pub fn json(&mut self, mut document: Value) -> String {
        self.learn(&document);
        self.visit(&mut document, "", FieldKind::Structure);
        format!("{document:#}\n")
    }

    /// Redacts a file according to the extension of its `name`. Returns `None` if the format is
    /// unknown or the file is malformed.
    pub fn file(&mut self, name: &str, text: &str) -> Option<String> {
        match name.rsplit_once('.')?.1 {
            "json" => Some(self.json(parse_truncated(text)?)),
            "toml" => {
                let mut document = toml::from_str(text).ok()?;
                self.visit(&mut document, "", FieldKind::Structure);
                toml::to_string(&document).ok()
            }
            "log" | "txt" => Some(self.log(text)),
            _ => None,
        }
    }

    /// Redacts a log whose lines may end with a JSON object.
    pub fn log(&mut self, text: &str) -> String {
        let lines = text.split('\n').map(|line| {
            let (head, tail) = line.split_at(line.find("{\"timestamp\"").unwrap_or(line.len()));
            let Ok(mut record) = serde_json::from_str::<Value>(tail) else {
                return self.line(line);
            };
            self.visit(&mut record, "", FieldKind::Structure);
            format!("{}{record}", self.line(head))
        });
        Vec::from_iter(lines).join("\n")
    }

    pub fn message(&self, text: &str) -> String {
        Vec::from_iter(text.split('\n').map(|line| self.line(line))).join("\n")
    }

    fn visit(&mut self, value: &mut Value, field: &str, kind: FieldKind) {
        match value {
            Value::String(text) => *text = self.string(text, field, kind),
            Value::Array(items) => items.iter_mut().for_each(|it| self.visit(it, field, kind)),
            Value::Object(fields) => {
                for (key, mut value) in std::mem::take(fields) {
                    let kind = match kind {
                        FieldKind::Structure | FieldKind::Name | FieldKind::Message => {
                            FieldKind::of(&key)
                        }
                        FieldKind::Labels if PUBLIC_LABELS.contains(&key.as_str()) => {
                            FieldKind::Name
                        }
                        FieldKind::Unknown => FieldKind::Unknown,
                        _ => FieldKind::Private,
                    };
                    self.visit(&mut value, &key, kind);
                    fields.insert(redact_word(&key), value);
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    fn string(&mut self, text: &str, field: &str, kind: FieldKind) -> String {
        // An event's `name` can be a message.
        let is_name = kind == FieldKind::Name || (kind == FieldKind::Message && field == "name");
        match kind {
            _ if is_name && !text.contains([' ', '=']) => {
                let name = redact_word(text);
                self.names.insert(name.clone());
                name
            }
            FieldKind::Message => self.message(text),
            FieldKind::PrivateAfter(separator) => match text.split_once(separator) {
                Some((_, rest)) => {
                    let private = rest.strip_prefix(separator).unwrap_or(rest);
                    redact_word(&text[..text.len() - private.len()]) + &self.conceal(private)
                }
                None => redact_word(text),
            },
            FieldKind::Unknown if text::is_address_or_time(text) => text.to_owned(),
            FieldKind::Unknown => UNCLASSIFIED.to_owned(),
            _ => self.conceal(text),
        }
    }

    /// Records a private value, and returns its replacement.
    fn conceal(&mut self, value: &str) -> String {
        if value.is_empty() || value == REDACTED {
            return value.to_owned();
        }
        if let Some(start) = value.as_bytes().first_chunk() {
            self.lengths.entry(*start).or_default().insert(value.len());
        }
        let next = self.private.len() + 1;
        let number = *self.private.entry(value.to_owned()).or_insert(next);
        match self.is_numbered {
            true => format!("[redacted-{number}]"),
            false => REDACTED.to_owned(),
        }
    }

    fn line(&self, line: &str) -> String {
        replace(line, |mut hide| {
            text::quotations(line, &self.names, &mut hide);
            text::assignments(line, &mut hide);
            for (at, start) in line.as_bytes().windows(MIN_SEARCHED_LEN).enumerate() {
                for len in self.lengths.get(start).into_iter().flatten() {
                    let is_private = line
                        .get(at..at + len)
                        .is_some_and(|it| self.private.contains_key(it));
                    if is_private && !self.names.contains(surrounding_word(line, at..at + len)) {
                        hide(at..at + len);
                    }
                }
            }
        })
    }
}

fn surrounding_word(line: &str, part: Range<usize>) -> &str {
    let is_in_word = |it: char| it.is_ascii_alphanumeric() || "-_.".contains(it);
    let start = line[..part.start].trim_end_matches(is_in_word).len();
    &line[start..line.len() - line[part.end..].trim_start_matches(is_in_word).len()]
}

fn redact_word(word: &str) -> String {
    replace(word, |_| {})
}

/// Replaces the tokens, the private parts of URLs, and the ranges that `find` reports.
fn replace(line: &str, find: impl FnOnce(&mut dyn FnMut(Range<usize>))) -> String {
    if line.len() > MAX_LINE_LEN {
        return REDACTED.to_owned();
    }
    let mut hidden = vec![false; line.len()];
    let mut hide = |range: Range<usize>| hidden[range].fill(true);
    text::tokens(line, &mut hide);
    text::urls(line, &mut hide);
    find(&mut hide);
    let mut redacted = String::with_capacity(line.len());
    for (at, character) in line.char_indices() {
        if !hidden[at] {
            redacted.push(character);
        } else if at == 0 || !hidden[at - 1] {
            redacted += REDACTED;
        }
    }
    redacted
}

/// Parses pretty-printed JSON. If a node has truncated the text, parses its complete lines.
fn parse_truncated(text: &str) -> Option<Value> {
    serde_json::from_str(text).ok().or_else(|| {
        let (complete, _) = text.rsplit_once('\n')?;
        let mut open = Vec::new();
        for line in complete.lines() {
            match line.trim().as_bytes() {
                [.., b'{'] => open.push('}'),
                [.., b'['] => open.push(']'),
                [b'}' | b']', ..] => _ = open.pop(),
                _ => {}
            }
        }
        let closing = String::from_iter(open.iter().rev());
        serde_json::from_str(&format!("{}{closing}", complete.trim_end_matches(','))).ok()
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn messages_lose_tokens_url_parts_quotations_and_values() {
        for (text, expected) in [
            ("OVL1-M-AB2-C3, é xovlbak-1-d", "*, é x*"),
            ("https://me:pä@ss@proxy:3128/hook", "https://*@proxy:3128/*"),
            (
                "at redis://me:1/x@db and https://h#x",
                "at redis://* and https://h#*",
            ),
            ("me:pw@db /ready?x http:80/x", "*@db /ready?* http:80/*"),
            ("`a`b c` is invalid", "`*` is invalid"),
            ("got \"a b", "got \"*"),
            ("failed pin=12 34 node=n1", "failed pin=* node=n1"),
            ("endpoints with a in (b,c)", "endpoints with a in (*"),
        ] {
            assert_eq!(
                Redactor::default().message(text),
                expected.replace('*', REDACTED)
            );
        }
        for text in [
            "etcd at http://etcd-1:2379,http://[::1]:2379, me@example.org ovl1-db",
            "asked method=GET path=\"/v1/nodes\" uid=0 vtep=10.0.0.1",
            "run `overlay node rm --force n1`",
            "==> /proc/version <==",
        ] {
            assert_eq!(Redactor::default().message(text), text);
        }
    }

    #[test]
    fn documents_keep_only_public_fields_and_equal_values_stay_equal() {
        let document = |value: &str, in_text: &str, unknown: &str| {
            json!({
                "error": format!("frontend-1 has {in_text}"),
                "health": format!("http:80/{value}"),
                "labels": {"name": value, "overlay.egress": "true"},
                "name": "frontend-1",
                "new": {"name": unknown, "at": "10.0.0.1"},
                "rules": [format!("node.a=={value}"), format!("node.a!={value}"), "node.b"],
                "selector": value,
            })
        };
        assert_eq!(
            Redactor::numbered().json(document("frontend", "frontend", "x")),
            format!("{:#}\n", document("[redacted-1]", REDACTED, UNCLASSIFIED))
        );
    }

    #[test]
    fn truncated_and_unknown_files_and_json_logs_reveal_no_label() {
        let mut redactor = Redactor::default();
        let labels = json!({"a": "QQQ", "b": "QQQ"});
        let text = format!("{:#}", json!([{"labels": labels}, {"labels": labels}]));
        for len in 2..=text.len() {
            assert!(!redactor.file("a.json", &text[..len]).unwrap().contains('Q'));
        }
        assert_eq!(redactor.file("a.yaml", &text), None);
        let line = redactor.log(r#"agent[7]: {"timestamp":"","message":"started","x":"QQQ"}"#);
        assert!(line.contains("started") && !line.contains('Q'), "{line}");
    }
}
