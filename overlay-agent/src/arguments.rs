//! Reads the arguments of a command, and says what is wrong with them.

use std::process;

use clap::{Command, Parser};
use overlay_core::text::{mistake::find_mistake, visible};

/// The arguments of this process, as `command` takes them. If they make no sense, or help is all that is wanted, the process
/// ends here.
pub fn parse<P: Parser>(mut command: Command) -> P {
    let parsed = command.try_get_matches_from_mut(std::env::args_os());
    let parsed = parsed.and_then(|mut given| {
        let read = P::from_arg_matches_mut(&mut given);
        read.map_err(|error| error.format(&mut command))
    });
    parsed.unwrap_or_else(|error| {
        if given().iter().any(|it| it.contains(visible::is_control)) {
            // The text quotes them, and is printed in colours otherwise.
            eprint!("{}", error.render());
        } else {
            let _closed = error.print();
        }
        if error.use_stderr() {
            explain(&error.render().to_string());
        }
        process::exit(error.exit_code())
    })
}

/// Names what cannot be seen in an argument that an error is about.
pub fn explain(error: &str) {
    if let Some(note) = note(&given(), error) {
        eprintln!("{note}");
    }
}

fn given() -> Vec<String> {
    let arguments = std::env::args_os().skip(1);
    arguments
        .map(|argument| argument.to_string_lossy().into_owned())
        .collect()
}

fn note(arguments: &[String], error: &str) -> Option<String> {
    // A flag with another dash is taken for a name, and the error is about what follows it.
    let is_flag = |value: &str| value.starts_with(['\u{2010}', '\u{2011}', '–', '—', '−']);
    let values = arguments
        .iter()
        .flat_map(|argument| argument.split([',', '=']));
    let mut meant =
        values.filter(|value| !value.is_empty() && (error.contains(value) || is_flag(value)));
    let (value, found) = meant.find_map(|value| Some((value, find_mistake(value)?.to_string())))?;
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
    fn what_an_error_quotes_is_explained() {
        let arguments = [
            "--label=town=Bern – West",
            "--subnet=010.0.0.0/8",
            "my\u{a0}net",
        ];
        let arguments = arguments.map(str::to_owned);
        let why = |error| note(&arguments, error).unwrap_or_default();
        assert!(why("`my\u{a0}net` cannot name a network").contains("U+00A0"));
        assert!(why("invalid value '010.0.0.0/8'").contains("octal"));
        let flag = ["create", "–subnet", "10.0.9.0/24"].map(str::to_owned);
        let found = note(&flag, "unexpected argument '10.0.9.0/24' found");
        assert!(found.unwrap_or_default().contains("U+2013"));
        // What is right as it is.
        assert_eq!(why("there is no such network"), "");
    }
}
