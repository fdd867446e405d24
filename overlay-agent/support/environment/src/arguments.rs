//! Parses command-line arguments, and adds hints about invisible or look-alike characters to
//! errors.

use std::process;

use clap::{Command, Parser};
use overlay_primitives::text::{mistake::find_mistake, visible};

/// Parses this process's arguments with `command`. Exits the process after printing a usage error,
/// the help text or the version.
pub fn parse<P: Parser>(mut command: Command) -> P {
    let parsed = command.try_get_matches_from_mut(std::env::args_os());
    let parsed = parsed.and_then(|mut matches| {
        let read = P::from_arg_matches_mut(&mut matches);
        read.map_err(|error| error.format(&mut command))
    });
    parsed.unwrap_or_else(|error| {
        if process_arguments()
            .iter()
            .any(|it| it.contains(visible::is_control))
        {
            // The error quotes the arguments, so print it through the escaping `eprint!`. Clap's
            // own coloured output does not escape control characters.
            eprint!("{}", error.render());
        } else {
            let _closed = error.print();
        }
        if error.use_stderr() {
            print_typo_hint(&error.render().to_string());
        }
        process::exit(error.exit_code())
    })
}

/// Prints a note if an argument that `error` mentions contains a hard-to-see mistake, such as a
/// non-breaking space.
pub fn print_typo_hint(error: &str) {
    if let Some(note) = typo_hint(&process_arguments(), error) {
        eprintln!("{note}");
    }
}

fn process_arguments() -> Vec<String> {
    let arguments = std::env::args_os().skip(1);
    arguments
        .map(|argument| argument.to_string_lossy().into_owned())
        .collect()
}

fn typo_hint(arguments: &[String], error: &str) -> Option<String> {
    // Clap parses a flag with a typographic dash as a positional value, so the error mentions the
    // following argument instead of the flag.
    let is_flag = |value: &str| value.starts_with(['\u{2010}', '\u{2011}', '–', '—', '−']);
    let values = arguments
        .iter()
        .flat_map(|argument| argument.split([',', '=']));
    let mut suspects =
        values.filter(|value| !value.is_empty() && (error.contains(value) || is_flag(value)));
    let (value, found) =
        suspects.find_map(|value| Some((value, find_mistake(value)?.to_string())))?;
    // Omit the hint if the error already contains it.
    if error.contains(&found) {
        None
    } else if found.contains(value) {
        Some(format!("note: {found}"))
    } else {
        Some(format!("note: in `{value}`, {found}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hint_explains_lookalike_characters_in_arguments() {
        let arguments = [
            "--label=town=Bern – West",
            "--subnet=010.0.0.0/8",
            "my\u{a0}net",
        ];
        let arguments = arguments.map(str::to_owned);
        let hint = |error| typo_hint(&arguments, error).unwrap_or_default();
        assert!(hint("`my\u{a0}net` cannot name a network").contains("U+00A0"));
        assert!(hint("invalid value '010.0.0.0/8'").contains("octal"));
        let flag = ["create", "–subnet", "10.0.9.0/24"].map(str::to_owned);
        let found = typo_hint(&flag, "unexpected argument '10.0.9.0/24' found");
        assert!(found.unwrap_or_default().contains("U+2013"));
        // An error that mentions none of the arguments gets no hint.
        assert_eq!(hint("there is no such network"), "");
    }
}
