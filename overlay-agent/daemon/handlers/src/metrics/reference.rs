//! Generates the metrics reference in the documentation, and checks that the dashboard and the
//! alert rules use only metrics that exist.

use std::{collections::BTreeSet, fmt::Write as _, fs, path::PathBuf};

use super::families::{self, FamilyKind};

const HEADING: &str = "## Metrics\n";

fn doc_path(name: &str) -> PathBuf {
    crate::docs::path("monitoring").join(name)
}

fn render_reference() -> String {
    let mut text = format!(
        "{HEADING}\nThis table is generated from the agent's source code. The series of a \
         histogram have the suffixes `_bucket`, `_sum` and `_count`.\n\n\
         | Metric | Type | Labels | Description |\n|---|---|---|---|\n"
    );
    for family in families::ALL {
        let labels = family.labels.iter().map(|label| format!("`{label}`"));
        let labels: Vec<_> = labels.collect();
        let (name, kind) = (family.full_name(), family.kind.name());
        let _ = writeln!(
            text,
            "| `{name}` | {kind} | {} | {} |",
            labels.join(", "),
            family.help
        );
    }
    text
}

#[test]
fn metrics_reference_is_up_to_date() {
    let page = fs::read_to_string(doc_path("README.md")).unwrap();
    let at = page.find(HEADING).expect("a list of metrics");
    assert!(
        page[at..] == render_reference(),
        "docs/monitoring/README.md is out of date: regenerate it with `cargo test --workspace --lib -- --ignored write_reference`"
    );
}

#[test]
#[ignore = "writes docs/monitoring/README.md, after a change of the metrics"]
fn write_reference() {
    let mut page = fs::read_to_string(doc_path("README.md")).unwrap();
    page.truncate(page.find(HEADING).unwrap_or(page.len()));
    fs::write(doc_path("README.md"), page + &render_reference()).unwrap();
}

/// Returns all words in `text` that start with the metric prefix `overlay_`.
fn metric_names_in(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("overlay_")).collect()
}

#[test]
fn dashboard_and_alerts_use_only_existing_metrics() {
    let mut known = BTreeSet::new();
    for family in families::ALL {
        let name = family.full_name();
        if family.kind == FamilyKind::Histogram {
            known.extend(["_bucket", "_sum", "_count"].map(|part| format!("{name}{part}")));
        } else {
            known.insert(name);
        }
    }
    for (file, min_count) in [("dashboard.json", 25), ("rules.yml", 15)] {
        let text = fs::read_to_string(doc_path(file)).unwrap();
        let names = metric_names_in(&text);
        assert!(names.len() >= min_count, "{file} names {}", names.len());
        for name in names {
            assert!(known.contains(name), "{file}: there is no metric {name}");
        }
    }
}

#[test]
fn dashboard_panels_use_the_datasource_variable() {
    let text = fs::read_to_string(doc_path("dashboard.json")).unwrap();
    let dashboard: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!(dashboard["templating"]["list"][0]["type"], "datasource");
    let panels = dashboard["panels"].as_array().unwrap();
    let panels = panels.iter().filter(|panel| panel["type"] != "row");
    for panel in panels {
        let targets = panel["targets"].as_array().unwrap();
        let sources = targets
            .iter()
            .chain([panel])
            .map(|of| &of["datasource"]["uid"]);
        for source in sources {
            assert_eq!(source, "${datasource}", "{}", panel["title"]);
        }
        assert!(targets.iter().all(|target| target["expr"].is_string()));
    }
}
