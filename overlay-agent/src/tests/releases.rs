//! Checks that the command lines of earlier releases still parse, because scripts, service units
//! and drivers depend on them.

use std::fs;

use clap::error::ErrorKind;

/// Expands `{a,b}` alternatives into all combinations, like shell brace expansion.
fn expand_braces(line: &str) -> Vec<String> {
    let braces = line
        .split_once('{')
        .and_then(|(before, rest)| Some((before, rest.split_once('}')?)));
    match braces {
        Some((before, (choices, after))) => choices
            .split(',')
            .flat_map(|choice| expand_braces(&format!("{before}{choice}{after}")))
            .collect(),
        None => vec![line.to_owned()],
    }
}

/// Checks that `program` parses `line` with `--help` appended, and that the help text lists every
/// environment variable that `line` sets.
fn check_accepted(program: &mut clap::Command, line: &str) -> Result<(), String> {
    let words: Vec<&str> = line.split_whitespace().chain(["--help"]).collect();
    let name = program.get_name();
    let at = words.iter().position(|word| *word == name).unwrap();
    let error = program
        .try_get_matches_from_mut(&words[at..])
        .expect_err("`--help` stops parsing");
    if !matches!(
        error.kind(),
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion
    ) {
        return Err(error.to_string());
    }
    // A line of the help can wrap at any space.
    let help = Vec::from_iter(error.to_string().split_whitespace()).join(" ");
    let mut variables = words[..at].iter().filter_map(|word| word.split_once('='));
    match variables.find(|(variable, _)| !help.contains(&format!("[env: {variable}="))) {
        Some((variable, _)) => Err(format!("the variable {variable} is not read")),
        None => Ok(()),
    }
}

#[test]
fn command_lines_of_earlier_releases_still_parse() {
    let directory = super::crate_path("src/tests/releases");
    for release in fs::read_dir(directory).unwrap() {
        let path = release.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        for mut program in super::definitions() {
            let name = program.get_name().to_owned();
            let mut lines = text
                .lines()
                .filter(|line| !line.starts_with('#'))
                .filter(|line| line.split(' ').any(|word| word == name));
            let first = lines.next().expect("the program's first line");
            let (_, global_options) = first.split_once(&name).unwrap();
            let lines = lines.map(|line| format!("{line}{global_options}"));
            for line in lines.chain([first.to_owned()]) {
                for line in expand_braces(&line) {
                    if let Err(error) = check_accepted(&mut program, &line) {
                        panic!("{} has `{line}`: {error}", path.display());
                    }
                }
            }
        }
    }
}

#[test]
fn braces_expand_to_every_combination() {
    let all = expand_braces("a {-q,--quiet} {x,y}");
    assert_eq!(all, ["a -q x", "a -q y", "a --quiet x", "a --quiet y"]);
}
