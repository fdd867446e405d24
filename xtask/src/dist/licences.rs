//! Collects the licence texts and copyright notices that must be distributed with the third-party
//! crates.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;

use anyhow::{Context as _, Result};

use super::crates::Crates;

/// Upper-case prefixes of the file names that contain a licence or a copyright notice.
const LICENCE_FILE_PREFIXES: [&str; 6] = [
    "LICENSE",
    "LICENCE",
    "COPYING",
    "COPYRIGHT",
    "NOTICE",
    "UNLICENSE",
];

/// Renders a list of the crates, followed by their licence texts. Each distinct text appears once,
/// under the names of the crates that use it.
pub fn render(crates: &Crates) -> Result<String> {
    let mut texts: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut all = String::from("Crates included in the binaries, and their licences:\n\n");
    for ((name, version), krate) in crates {
        writeln!(all, "  {name} {version}: {}", krate.licence)?;
        let entries = fs::read_dir(&krate.directory)
            .with_context(|| format!("failed to list {}", krate.directory.display()))?;
        let mut files: Vec<_> = entries
            .filter_map(|entry| Some(entry.ok()?.path()))
            .filter(|path| {
                let name = path
                    .file_name()
                    .map(|name| name.to_string_lossy().to_uppercase());
                path.is_file()
                    && name.is_some_and(|name| {
                        LICENCE_FILE_PREFIXES.iter().any(|n| name.starts_with(n))
                    })
            })
            .collect();
        files.sort();
        for file in files {
            let text =
                fs::read(&file).with_context(|| format!("failed to read {}", file.display()))?;
            let text = String::from_utf8_lossy(&text).replace('\r', "");
            let users = texts.entry(text.trim_end().to_owned()).or_default();
            users.push(format!("{name} {version}"));
        }
    }
    for (text, users) in texts {
        write!(
            all,
            "\n{}\n{}\n\n{text}\n",
            "=".repeat(80),
            users.join(", ")
        )?;
    }
    Ok(all)
}
