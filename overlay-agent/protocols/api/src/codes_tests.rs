//! Tests that the problem and event codes match `docs/reference/codes.md` and stay compatible with
//! other releases.

use std::{collections::BTreeSet, fmt::Write as _, fs};

use overlay_primitives::diagnostic::Scope;
use serde_json::json;

use super::{
    EventCode, ProblemCode, Subject, SubjectKind,
    event::Event,
    status::{Problem, Severity},
};

/// The heading at which the generated part of the document starts.
const HEADING: &str = "\n## Problem codes\n";

fn document_path() -> std::path::PathBuf {
    crate::docs::path("reference/codes.md")
}

const fn describe_scope(scope: Scope) -> &'static str {
    match scope {
        Scope::Node => "always",
        Scope::Subjects => "unless it concerns a hidden network",
        Scope::Any => "only if no network is hidden",
    }
}

fn generate_reference() -> String {
    let mut text = format!(
        "{HEADING}\n| code | severity | visible to workers | meaning | hidden by |\n|---|---|---|---|---|\n"
    );
    for row in ProblemCode::ALL {
        let code: ProblemCode = serde_json::from_value(row.name.into()).unwrap();
        let levels = code.kind().levels.iter();
        let levels = Vec::from_iter(levels.map(|it| format!("{it:?}").to_lowercase()));
        let causes = code
            .kind()
            .hidden_by
            .iter()
            .map(|it| match *it == ProblemCode::LOCKOUT {
                true => "a lockout".to_owned(),
                false => format!("`{}`", it.as_str()),
            });
        let (levels, causes) = (levels.join(" or "), Vec::from_iter(causes).join(", "));
        let (name, scope, meaning) = (row.name, describe_scope(row.scope), row.meaning);
        let _ = writeln!(
            text,
            "| `{name}` | {levels} | {scope} | {meaning} | {causes} |"
        );
    }
    text += "\n## Event codes\n\n| code | visible to workers | meaning |\n|---|---|---|\n";
    for row in EventCode::ALL {
        let (name, scope, meaning) = (row.name, describe_scope(row.scope), row.meaning);
        let _ = writeln!(text, "| `{name}` | {scope} | {meaning} |");
    }
    text
}

#[test]
fn documentation_lists_every_problem_and_event_code() {
    assert!(
        fs::read_to_string(document_path())
            .unwrap()
            .ends_with(&generate_reference()),
        "docs/reference/codes.md is out of date: run `cargo test --workspace --lib -- --ignored write_reference`"
    );
}

#[test]
#[ignore = "writes docs/reference/codes.md, after a change of the codes"]
fn write_reference() {
    let mut page = fs::read_to_string(document_path()).unwrap();
    page.truncate(page.find(HEADING).unwrap_or(page.len()));
    fs::write(document_path(), page + &generate_reference()).unwrap();
}

fn problem_codes() -> impl Iterator<Item = ProblemCode> {
    let rows = ProblemCode::ALL.iter();
    let reported = rows.filter(|it| !it.meaning.starts_with("Only release "));
    reported.map(|it| serde_json::from_value(it.name.into()).unwrap())
}

#[test]
fn every_problem_of_this_release_has_a_remedy() {
    for code in problem_codes() {
        let remedy = Problem::of(code.clone(), "text").remedy;
        assert!(!code.kind().remedy.is_empty(), "{code:?} has no remedy");
        assert!(
            !remedy.is_empty() && !remedy.ends_with('.'),
            "{code:?}: {remedy}"
        );
    }
}

#[test]
fn remedies_name_only_commands_and_options_that_exist() {
    let page = fs::read_to_string(crate::docs::path("reference/commands.md")).unwrap();
    let sections = Vec::from_iter(page.split("\n### `").filter_map(|it| it.split_once('`')));
    for code in problem_codes() {
        let kind = code.kind();
        let remedies = [
            kind.remedy,
            kind.in_cluster,
            kind.in_swarm,
            kind.in_kubernetes,
        ];
        let quoted = remedies
            .iter()
            .flat_map(|it| it.split('`').skip(1).step_by(2));
        let commands = quoted.flat_map(|it| it.split(" | xargs "));
        for command in commands.filter(|it| it.starts_with("overlay ")) {
            let exists = |(name, help): &(&str, &str)| {
                let mut options = command.split(' ').filter(|it| it.starts_with("--"));
                format!("{command} ").starts_with(&format!("{name} "))
                    && options.all(|it| help.contains(it))
            };
            assert!(sections.iter().any(exists), "{code:?}: `{command}`");
        }
    }
}

#[test]
fn problem_and_event_codes_are_unique_and_in_snake_case() {
    for rows in [ProblemCode::ALL, EventCode::ALL] {
        let mut names = BTreeSet::from(["unknown"]);
        for name in rows.iter().map(|row| row.name) {
            assert!(names.insert(name), "{name} is defined twice");
            let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
            assert!(name.chars().all(is_allowed), "{name}");
        }
    }
}

#[test]
fn problems_and_events_of_release_0_4_get_the_code_unknown() {
    let problem = json!({"severity": "error", "message": "m", "remedy": "r"});
    let problem: Problem = serde_json::from_value(problem).unwrap();
    assert_eq!(
        (problem.code, problem.subjects),
        (ProblemCode::UNKNOWN, vec![])
    );

    let event = json!({"sequence": 1, "time": "2026-01-01T00:00:00Z", "kind": "node", "action": "join", "name": "a"});
    let event: Event = serde_json::from_value(event).unwrap();
    assert_eq!(
        (event.code, event.problem, event.subjects),
        (EventCode::UNKNOWN, None, vec![])
    );
}

#[test]
fn unknown_problem_codes_of_later_releases_are_preserved() {
    let subjects = json!([{"kind": "policy", "name": "a", "namespace": "b"}]);
    let problem = json!({"severity": "error", "code": "policy_invalid", "subjects": subjects, "message": "m"});
    let problem: Problem = serde_json::from_value(problem).unwrap();
    assert_eq!(problem.subjects[0].kind, SubjectKind::Unknown);
    assert_eq!(
        serde_json::to_value(problem).unwrap()["code"],
        "policy_invalid"
    );
}

#[test]
fn problems_are_compared_by_code_and_subjects() {
    let problem = |code, node: &str, text: &str| Problem {
        subjects: vec![Subject::node(node)],
        ..Problem::from_error(Severity::Warning, code, &text)
    };
    let first = problem(ProblemCode::FLOWS_TRUNCATED, "1", "5 more flows");
    assert!(first.is_same(&problem(
        ProblemCode::FLOWS_TRUNCATED,
        "1",
        "(1,200) omitted"
    )));
    assert!(!first.is_same(&problem(ProblemCode::FLOWS_TRUNCATED, "2", "5 more flows")));
    assert!(!first.is_same(&problem(ProblemCode::FLOWS_UNCOUNTED, "1", "5 more flows")));

    let without_code = |text| problem(ProblemCode::UNKNOWN, "1", text);
    assert!(without_code("a").is_same(&without_code("a")));
    assert!(!without_code("a").is_same(&without_code("b")));
}
