//! Tests of the man pages and completion scripts.

use std::{collections::BTreeSet, fs, io, path::Path, process};

use clap::Command;
use clap_complete::Shell;
use overlay_cli::pages::{static_completions, write_man_pages};

use super::definitions;

/// Collects the expected man page file names of a command and all of its visible subcommands.
fn collect_page_names(command: &Command, prefix: &str, into: &mut BTreeSet<String>) {
    let name = format!("{prefix}{}", command.get_name());
    into.insert(format!("{name}.1"));
    for below in command.get_subcommands() {
        if !below.is_hide_set() {
            collect_page_names(below, &format!("{name}-"), into);
        }
    }
}

#[test]
fn every_command_has_a_man_page_with_a_summary() {
    let directory = tempfile::tempdir().unwrap();
    let out = directory.path().join("man/man1");
    write_man_pages(definitions(), &out).unwrap();
    let mut expected = BTreeSet::new();
    for definition in definitions() {
        collect_page_names(&definition, "", &mut expected);
    }
    for page in &expected {
        let text =
            fs::read_to_string(out.join(page)).unwrap_or_else(|error| panic!("{page}: {error}"));
        let leaf = !text.contains(".SH SUBCOMMANDS");
        let has_example = text.contains(".SH EXAMPLES") || page.starts_with("overlay-agent");
        assert!(has_example || !leaf, "{page} lacks an example");
        if !page.starts_with("overlay-agent") {
            let (_, options) = text.split_once("DIRECTORY OPTIONS").expect(page);
            for option in [r"pin\-dir", r"state\-dir", r"run\-dir", r"\-socket"] {
                assert!(options.contains(option), "{page} lacks {option}");
            }
        }
        let name = text.split(".SH NAME").nth(1).unwrap();
        let line = name.trim_start().lines().next().unwrap();
        assert!(line.contains(" \\- "), "{page} lacks a summary: {line}");
    }
    assert!(expected.contains("overlay.1") && expected.contains("overlay-agent-run.1"));
}

#[test]
fn man_page_error_names_the_unwritable_directory() {
    let error = write_man_pages(definitions(), Path::new("/proc/version/man")).unwrap_err();
    assert!(error.to_string().contains("/proc/version/man"), "{error}");
}

#[test]
fn completion_scripts_list_commands_and_parse() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("script");
    for definition in definitions() {
        let command = definition
            .get_subcommands()
            .next()
            .unwrap()
            .get_name()
            .to_owned();
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = static_completions(definition.clone(), shell);
            assert!(script.contains(&command), "{shell}");
            fs::write(&path, &script).unwrap();
            let mut read = process::Command::new(shell.to_string());
            match read.arg("-n").arg(&path).output() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    std::println!("SKIPPED: {shell} is not installed");
                }
                output => {
                    let output = output.unwrap();
                    let stderr = String::from_utf8_lossy(&output.stderr);
                    assert!(output.status.success(), "{shell}: {stderr}");
                }
            }
        }
    }
}
