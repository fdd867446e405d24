//! Searches machines for join tokens.

use std::{collections::BTreeSet, fs, path::Path};

use anyhow::Result;
use memchr::memmem;

use super::Machine;

/// A join token starts with one of these prefixes.
const PREFIXES: [&str; 2] = ["OVL1-W-", "OVL1-M-"];
/// Number of base32 characters after the prefix that distinguish a token from a placeholder.
const MIN_DIGITS: usize = 32;

/// The directories in which Ansible creates and deletes files during a run.
const TEMPORARY_DIRS: [&str; 4] = ["/root", "/tmp", "/var/tmp", "/dev/shm"];

pub(super) fn contains_token(bytes: &[u8]) -> bool {
    let is_base32 = |byte: &u8| matches!(byte, b'A'..=b'Z' | b'2'..=b'7');
    PREFIXES.iter().any(|prefix| {
        memmem::find_iter(bytes, prefix).any(|at| {
            let digits = bytes[at + prefix.len()..].get(..MIN_DIGITS);
            digits.is_some_and(|digits| digits.iter().all(is_base32))
        })
    })
}

/// Returns the temporary files and command lines that contain a token now. The search is fast
/// enough to repeat throughout a playbook run.
pub fn find_transient_tokens(machine: &Machine) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for directory in TEMPORARY_DIRS {
        search_directory(&machine.path(directory), &mut found);
    }
    let processes = fs::read_dir(machine.path("/proc"));
    for process in processes.into_iter().flatten().flatten() {
        if process.file_name().to_string_lossy().parse::<u32>().is_ok() {
            search_file(&process.path().join("cmdline"), &mut found);
        }
    }
    let on_machine = |path| format!("{path} on {}", machine.name);
    found.into_iter().map(on_machine).collect()
}

/// Returns the files and logs that contain a token. `/usr` is skipped, because the manual has
/// example tokens.
pub fn find_stored_tokens(machine: &Machine) -> Result<BTreeSet<String>> {
    let pattern = format!("({})[A-Z2-7]{{{MIN_DIGITS}}}", PREFIXES.join("|"));
    // The journal compresses long entries, so a search of its files is not enough.
    let found = machine.shell(&format!(
        "export LC_ALL=C; journalctl --sync || exit
         grep -rlsaE '{pattern}' /etc /home /root /run /tmp /var --exclude-dir=netns
         if journalctl --all --output=export | grep -qaE '{pattern}'; then echo 'the journal'; fi"
    ))?;
    let on_machine = |place| format!("{place} on {}", machine.name);
    Ok(found.lines().map(on_machine).collect())
}

/// Errors are ignored, because files and processes disappear during the search.
fn search_directory(directory: &Path, found: &mut BTreeSet<String>) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => search_directory(&entry.path(), found),
            Ok(kind) if kind.is_file() => search_file(&entry.path(), found),
            _ => {}
        }
    }
}

fn search_file(file: &Path, found: &mut BTreeSet<String>) {
    // Ansible stages the package in a temporary directory. Reading it would delay the search.
    const MAX_BYTES: u64 = 4 << 20;
    let is_small = fs::metadata(file).is_ok_and(|it| it.len() <= MAX_BYTES);
    if is_small && fs::read(file).is_ok_and(|bytes| contains_token(&bytes)) {
        found.insert(file.display().to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_found_in_text_but_placeholder_is_not() {
        let digits = "A2".repeat(26);
        for prefix in PREFIXES {
            assert!(contains_token(format!("\"{prefix}{digits}-").as_bytes()));
        }
        for text in ["", "OVL1-W-", "--token OVL1-M-... 192.0.2.1", &digits] {
            assert!(!contains_token(text.as_bytes()), "{text}");
        }
    }
}
