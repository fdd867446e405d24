//! Helpers for running external programs. Errors include the command line, the exit status and any
//! captured error output.

use std::ffi::{OsStr, OsString};
use std::fmt::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, Result, bail};

/// Runs `command` with inherited stdout and stderr. A nonzero exit status is an error.
pub fn run(command: &mut Command) -> Result<()> {
    let status = command
        .status()
        .with_context(|| format!("failed to start `{}`", display(command)))?;
    if !status.success() {
        bail!("`{}` failed ({status})", display(command));
    }
    Ok(())
}

/// Runs `command` and returns its stdout without printing it. If the command fails, the error
/// includes its stderr.
pub fn capture(command: &mut Command) -> Result<String> {
    let output = output(command)?;
    if !output.status.success() {
        let mut message = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        if message.is_empty() {
            message = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        }
        bail!(
            "`{}` failed ({}): {message}",
            display(command),
            output.status
        );
    }
    String::from_utf8(output.stdout)
        .with_context(|| format!("the output of `{}` is not valid UTF-8", display(command)))
}

/// Returns whether `command` starts and exits successfully. Its output is discarded.
pub fn succeeds(command: &mut Command) -> bool {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

fn output(command: &mut Command) -> Result<Output> {
    command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("failed to start `{}`", display(command)))
}

/// Formats a command as a shell command line, for use in messages.
pub fn display(command: &Command) -> String {
    let mut line = command.get_program().to_string_lossy().into_owned();
    for arg in command.get_args() {
        // Writing to a `String` cannot fail.
        let _ignored = write!(line, " {}", quote(&arg.to_string_lossy()));
    }
    line
}

/// Quotes `word` as a single bash argument. Control characters are escaped, so the result fits on
/// one line.
pub fn quote(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./=:,+@%".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    if word.chars().any(char::is_control) {
        let mut quoted = String::from("$'");
        for c in word.chars() {
            match c {
                '\'' | '\\' => quoted.extend(['\\', c]),
                c if c.is_ascii_control() => {
                    let _ignored = write!(quoted, "\\{:03o}", u32::from(c));
                }
                c => quoted.push(c),
            }
        }
        quoted.push('\'');
        return quoted;
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// The directories of system programs, which `PATH` lacks for an ordinary user on Debian, or after
/// `su`.
const SYSTEM_DIRS: [&str; 4] = ["/usr/local/sbin", "/usr/sbin", "/sbin", "/usr/bin"];

/// Restarts xtask with the system directories at the end of `PATH`, if any of them is missing. apt,
/// the demo and the tests run programs from them by name.
pub fn complete_path() -> Result<()> {
    let Some(path) = with_system_dirs(&std::env::var_os("PATH").unwrap_or_default()) else {
        return Ok(());
    };
    let program = std::env::current_exe().context("failed to find xtask's executable")?;
    let mut xtask = Command::new(program);
    let error = xtask
        .args(std::env::args_os().skip(1))
        .env("PATH", path)
        .exec();
    Err(error).context("failed to restart xtask with the system directories in PATH")
}

/// Returns `None` if `path` already has all system directories.
fn with_system_dirs(path: &OsStr) -> Option<OsString> {
    let dirs = Vec::from_iter(std::env::split_paths(path).filter(|_| !path.is_empty()));
    let mut missing = Vec::from(SYSTEM_DIRS.map(PathBuf::from));
    missing.retain(|dir| !dirs.contains(dir));
    missing.first()?;
    std::env::join_paths(dirs.iter().chain(&missing)).ok()
}

/// Finds a program in `PATH`, and in the system directories.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(SYSTEM_DIRS.map(PathBuf::from))
        .map(|dir| dir.join(name))
        .find(|file| is_executable(file))
}

fn is_executable(file: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt as _;
    file.metadata()
        .is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

/// Returns the value of `PATH` with `dir` prepended.
pub fn prepend_to_path(dir: &Path) -> Result<OsString> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::join_paths(std::iter::once(dir.to_owned()).chain(std::env::split_paths(&path)))
        .with_context(|| format!("failed to add {} to PATH", dir.display()))
}

/// Returns a command for the cargo binary that started xtask, so that `cargo +toolchain xtask`
/// keeps using that toolchain.
///
/// The variables that describe xtask's own package are removed from the environment. Some build
/// scripts, such as ring's, track them. Alternating between xtask and plain cargo would otherwise
/// rerun those scripts and recompile their dependents.
pub fn cargo() -> Command {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| OsStr::new("cargo").to_owned());
    let mut command = Command::new(cargo);
    // With this variable, cargo would ignore the incremental cache that `.ci/run` keeps.
    command.env_remove("CI");
    for (name, _) in std::env::vars_os() {
        let prefixes = ["CARGO_PKG_", "CARGO_MANIFEST_"];
        if prefixes
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix))
        {
            command.env_remove(name);
        }
    }
    command
}

/// Like [`cargo`], but without the rustc wrapper through which CI runs clippy. Use it for code
/// outside this workspace and for builds with another compiler.
pub fn cargo_without_wrapper() -> Command {
    let mut command = cargo();
    command.env_remove("RUSTC_WORKSPACE_WRAPPER");
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_directories_are_appended_to_path_once() {
        let path = with_system_dirs("/opt/bin:/usr/bin".as_ref()).unwrap();
        assert_eq!(path, "/opt/bin:/usr/bin:/usr/local/sbin:/usr/sbin:/sbin");
        assert_eq!(with_system_dirs(&path), None);
        // An empty entry would stand for the working directory.
        assert_eq!(
            with_system_dirs("".as_ref()).unwrap(),
            *SYSTEM_DIRS.join(":")
        );
    }

    #[test]
    fn shell_arguments_are_quoted_only_when_needed() {
        assert_eq!(quote("--test-threads=1"), "--test-threads=1");
        assert_eq!(quote(""), "''");
        assert_eq!(quote("a b"), "'a b'");
        assert_eq!(quote("it's"), r"'it'\''s'");
    }

    #[test]
    fn quoted_control_characters_round_trip_through_bash() {
        let word = "a\nb\t'c'\\ \u{1}é";
        let quoted = quote(word);
        assert!(!quoted.contains('\n'));
        let out = Command::new("bash")
            .args(["-c", &format!("printf %s {quoted}")])
            .output()
            .expect("bash runs");
        assert_eq!(String::from_utf8_lossy(&out.stdout), word);
    }
}
