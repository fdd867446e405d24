//! Finds the paths within a crate that each of its modules refers to, outside `#[cfg(test)]` items.

use std::{fs, path::Path};

/// The segments of a path from the crate root.
type ItemPath = Vec<String>;

#[derive(Default)]
pub struct Imports {
    pub modules: Vec<ItemPath>,
    /// Pairs of a module and a path that the module refers to. A path into another crate appears as
    /// a path below the module itself.
    pub paths: Vec<(ItemPath, ItemPath)>,
}

impl Imports {
    /// Reads `lib.rs`, or else `main.rs`, in the directory `root`, and the modules that it declares.
    pub fn read(root: &Path) -> Self {
        let mut imports = Self::default();
        let library = root.join("lib.rs");
        let file = if library.exists() {
            library
        } else {
            root.join("main.rs")
        };
        imports.scan_file(root, &file, &[]);
        imports
    }

    /// Parses a crate whose modules are all inline.
    pub fn parse(source: &str) -> Self {
        let mut imports = Self::default();
        imports.scan(Path::new(""), &tokenize(source), &[]);
        imports
    }

    fn scan_file(&mut self, root: &Path, file: &Path, module: &[String]) {
        let source =
            fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        self.scan(root, &tokenize(&source), module);
    }

    fn scan(&mut self, root: &Path, mut tokens: &[&str], module: &[String]) {
        loop {
            tokens = match tokens {
                [] => return,
                ["#", "[", "cfg", "(", "test", ")", "]", item @ ..] => &item[item_len(item)..],
                // A module with an explicit path is a file borrowed from another crate.
                ["#", "[", "path", "=", _, "]", item @ ..] => &item[item_len(item)..],
                ["mod", name, ";", rest @ ..] => {
                    let child = self.add_module(module, name);
                    let base = root.join(child.join("/"));
                    let file = base.with_extension("rs");
                    let file = if file.exists() {
                        file
                    } else {
                        base.join("mod.rs")
                    };
                    self.scan_file(root, &file, &child);
                    rest
                }
                ["mod", name, "{", ..] => {
                    let child = self.add_module(module, name);
                    let (item, rest) = tokens.split_at(item_len(tokens));
                    self.scan(root, &item[3..], &child);
                    rest
                }
                ["use", tree @ ..] => self.add_paths(tree, module, module.to_vec()),
                ["crate" | "super", "::", ..] => self.add_paths(tokens, module, module.to_vec()),
                [_, rest @ ..] => rest,
            };
        }
    }

    fn add_module(&mut self, parent: &[String], name: &str) -> ItemPath {
        let module = [parent, &[name.to_owned()]].concat();
        self.modules.push(module.clone());
        module
    }

    /// Records the path or `use` tree at the start of `tokens`, relative to `path`. Returns the
    /// tokens after it.
    fn add_paths<'a, 'b>(
        &mut self,
        mut tokens: &'a [&'b str],
        module: &[String],
        mut path: ItemPath,
    ) -> &'a [&'b str] {
        while let [segment, rest @ ..] = tokens {
            tokens = rest;
            match *segment {
                "{" => {
                    while !matches!(tokens, [] | ["}", ..]) {
                        tokens = self.add_paths(tokens, module, path.clone());
                        tokens = tokens.strip_prefix(&[","]).unwrap_or(tokens);
                    }
                    return tokens.get(1..).unwrap_or_default();
                }
                "crate" => path.clear(),
                "super" => path.truncate(path.len().saturating_sub(1)),
                "self" => {}
                name => path.push(name.to_owned()),
            }
            match tokens {
                ["::", rest @ ..] => tokens = rest,
                ["as", _alias, rest @ ..] => {
                    tokens = rest;
                    break;
                }
                _ => break,
            }
        }
        self.paths.push((module.to_vec(), path));
        tokens
    }
}

/// The number of tokens in the item at the start of `tokens`.
fn item_len(tokens: &[&str]) -> usize {
    let mut depth = 0;
    for (index, token) in tokens.iter().enumerate() {
        match (*token, depth) {
            (";", 0) | ("}", 1) => return index + 1,
            (")" | "]" | "}", 0) => return index,
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", _) => depth -= 1,
            _ => {}
        }
    }
    tokens.len()
}

/// Splits Rust source into words, literals, `::` and single characters. Drops comments and
/// whitespace.
fn tokenize(mut source: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while !source.is_empty() {
        let (token, rest) = source.split_at(token_len(source));
        if !(token.trim().is_empty() || token.starts_with("//") || token.starts_with("/*")) {
            tokens.push(token);
        }
        source = rest;
    }
    tokens
}

/// The length in bytes of the token or comment at the start of `source`.
fn token_len(source: &str) -> usize {
    let through = |start: usize, end: &str| {
        let found = source[start..].find(end);
        found.map_or(source.len(), |at| start + at + end.len())
    };
    let word = source
        .find(|c: char| !c.is_alphanumeric() && c != '_')
        .unwrap_or(source.len());
    if matches!(&source[..word], "r" | "br") {
        let hashes = source[word..]
            .bytes()
            .take_while(|byte| *byte == b'#')
            .count();
        if source[word + hashes..].starts_with('"') {
            return through(word + hashes + 1, &format!("\"{}", "#".repeat(hashes)));
        }
    }
    match source.as_bytes() {
        [b'/', b'/', ..] => through(2, "\n"),
        [b'/', b'*', ..] => through(2, "*/"),
        [b':', b':', ..] => 2,
        [b'\'', b'\\', ..] => through(3, "'"),
        [b'\'', _, b'\'', ..] => 3,
        [b'"', ..] => {
            let mut end = 1;
            while let Some(byte) = source.as_bytes().get(end).filter(|byte| **byte != b'"') {
                end += if *byte == b'\\' { 2 } else { 1 };
            }
            source.len().min(end + 1)
        }
        _ if word > 0 => word,
        _ => source.chars().next().map_or(0, char::len_utf8),
    }
}
