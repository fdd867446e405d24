//! Reads the arguments of a command, and says what is wrong with them.

use std::process;

use clap::{Command, Parser};
use overlay_core::text::{mistake::find_mistake, visible};

/// The arguments of this process, as `command` takes them. If they make no sense, or help is all that is wanted, the process
/// ends here.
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
            // The text quotes them, and is printed in colours otherwise.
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

/// Names what cannot be seen in an argument that an error is about.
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
    // A flag with another dash is taken for a name, and the error is about what follows it.
    let is_flag = |value: &str| value.starts_with(['\u{2010}', '\u{2011}', '–', '—', '−']);
    let values = arguments
        .iter()
        .flat_map(|argument| argument.split([',', '=']));
    let mut suspects =
        values.filter(|value| !value.is_empty() && (error.contains(value) || is_flag(value)));
    let (value, found) =
        suspects.find_map(|value| Some((value, find_mistake(value)?.to_string())))?;
    // An error may say so itself.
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
        // What is right as it is.
        assert_eq!(hint("there is no such network"), "");
    }
}
