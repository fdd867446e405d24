//! Generates `docs/reference/commands.md` from the clap definition, and checks that the file is up
//! to date.

use std::{fmt::Write as _, fs, path::PathBuf};

use super::super::command;

const HEADING: &str = "## Reference\n";

fn document_path() -> PathBuf {
    crate::docs::path("reference/commands.md")
}

fn generate_reference() -> String {
    let mut text = format!(
        "{HEADING}\nThis section is generated from the command-line definition. `overlay help \
         COMMAND` shows the same text.\n"
    );
    let mut root = command();
    root.build();
    text += "\n### Global options\n\nEvery command accepts these options.\n\n";
    for argument in root.get_arguments().filter(|it| it.is_global_set()) {
        describe_argument(argument, &mut text);
    }
    for command in root.get_subcommands() {
        describe_command(command, &mut text);
    }
    text
}

fn describe_command(command: &clap::Command, text: &mut String) {
    if command.get_name() == "help" {
        return;
    }
    if command.has_subcommands() {
        for command in command.get_subcommands() {
            describe_command(command, text);
        }
        return;
    }
    let name = command.get_bin_name().unwrap_or_else(|| command.get_name());
    let about = command.get_about().map(ToString::to_string);
    let _ = write!(text, "\n### `{name}`\n\n{}.\n", about.unwrap_or_default());
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage: ").trim();
    let _ = write!(text, "\n    {usage}\n\n");
    let arguments = command
        .get_arguments()
        .filter(|argument| !argument.is_hide_set() && !argument.is_global_set());
    for argument in arguments {
        if matches!(argument.get_id().as_str(), "help" | "version") {
            continue;
        }
        describe_argument(argument, text);
    }
}

fn describe_argument(argument: &clap::Arg, text: &mut String) {
    let help = argument.get_help().map(ToString::to_string);
    let mut help = help.unwrap_or_else(|| "Output format".into());
    let values: Vec<String> = argument
        .get_possible_values()
        .iter()
        .map(|value| value.get_name().to_owned())
        .collect();
    let is_flag = !argument.get_action().takes_values();
    if !is_flag && !values.is_empty() {
        help += &format!(": {}", values.join(", "));
    }
    let default: Vec<_> = argument
        .get_default_values()
        .iter()
        .map(|value| value.to_string_lossy())
        .collect();
    if !is_flag && !default.is_empty() {
        help += &format!(" [default: {}]", default.join(","));
    }
    if let Some(variable) = argument.get_env() {
        help += &format!(" [env: {}]", variable.to_string_lossy());
    }
    let _ = writeln!(text, "- `{argument}`: {help}");
}

#[test]
fn command_reference_lists_the_directory_options() {
    let text = generate_reference();
    for option in ["--pin-dir", "--state-dir", "--run-dir", "--socket"] {
        assert!(text.contains(&format!("- `{option} ")), "{option}");
    }
}

#[test]
fn command_reference_is_up_to_date() {
    let document = fs::read_to_string(document_path()).unwrap();
    let at = document
        .find(HEADING)
        .expect("the document has the generated section");
    assert!(
        document[at..] == generate_reference(),
        "docs/reference/commands.md is out of date: regenerate it with `cargo test \
         --workspace --lib -- --ignored write_reference`"
    );
}

#[test]
#[ignore = "writes docs/reference/commands.md, after a change of the command line"]
fn write_reference() {
    let mut document_text = fs::read_to_string(document_path()).unwrap();
    let end = document_text.find(HEADING).unwrap_or(document_text.len());
    document_text.truncate(end);
    fs::write(document_path(), document_text + &generate_reference()).unwrap();
}
