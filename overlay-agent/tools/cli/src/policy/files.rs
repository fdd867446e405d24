//! Reads the files, directories and standard input that `--file` names.

use std::{
    fs,
    io::Read as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, anyhow, ensure};
use overlay_api::policy::PolicyFile;
use overlay_environment::text_file::{self, FileSpec};
use overlay_manifests::MAX_FILE_BYTES;
use overlay_primitives::text::encoding;

use super::super::Terminal;

const POLICY_FILE: FileSpec = FileSpec {
    name: "policy file",
    max_bytes: MAX_FILE_BYTES as u64,
};

/// The extensions of the files that are read from a directory.
const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// Reads all `paths`. Fails as soon as their total size exceeds [`MAX_FILE_BYTES`].
pub fn read(terminal: &mut Terminal, paths: &[PathBuf]) -> anyhow::Result<Vec<PolicyFile>> {
    let (mut files, mut total) = (Vec::new(), 0);
    for path in paths {
        for path in expand(path)? {
            let (name, text) = match is_standard_input(&path) {
                true => (
                    "standard input".to_owned(),
                    read_standard_input(terminal, "the policies")?,
                ),
                false => {
                    let text = text_file::read(&path, POLICY_FILE)?;
                    (path.display().to_string(), text.as_str().to_owned())
                }
            };
            ensure!(
                !text.trim().is_empty(),
                "{name} is empty: provide at least one NetworkPolicy"
            );
            total += text.len();
            ensure!(
                total <= MAX_FILE_BYTES,
                "the policy files have more than {MAX_FILE_BYTES} bytes in total: apply them in \
                 parts"
            );
            files.push(PolicyFile { name, text });
        }
    }
    Ok(files)
}

fn is_standard_input(path: &Path) -> bool {
    path == Path::new("-")
}

/// Returns the policy files directly in a directory, sorted by name, or else `path` itself.
fn expand(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    if is_standard_input(path) || !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let unreadable = || format!("cannot read {}", path.display());
    let mut files = Vec::new();
    for entry in fs::read_dir(path).with_context(unreadable)? {
        let file = entry.with_context(unreadable)?.path();
        let extension = file.extension().unwrap_or_default();
        if EXTENSIONS
            .iter()
            .any(|it| extension.eq_ignore_ascii_case(it))
            && !file.is_dir()
        {
            files.push(file);
        }
    }
    ensure!(
        !files.is_empty(),
        "directory {} has no .yaml, .yml or .json file: check its name",
        path.display()
    );
    files.sort();
    Ok(files)
}

/// `what` names the content for an error.
pub fn read_standard_input(terminal: &mut Terminal, what: &str) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let mut input = (&mut terminal.input).take(POLICY_FILE.max_bytes + 1);
    input
        .read_to_end(&mut bytes)
        .context("cannot read standard input")?;
    ensure!(
        bytes.len() <= MAX_FILE_BYTES,
        "standard input has more than {MAX_FILE_BYTES} bytes: apply {what} in parts"
    );
    let text = encoding::decode(&bytes).map_err(|error| anyhow!("standard input {error}"))?;
    Ok(text.as_str().to_owned())
}
