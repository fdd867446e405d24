//! The list of metrics in the documentation, and what else there goes by their names.

use std::{collections::BTreeSet, fmt::Write as _, fs, path::PathBuf};

use super::families::{self, FamilyKind};

const HEADING: &str = "## Metrics\n";

fn document(name: &str) -> PathBuf {
    let directory = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../docs/monitoring");
    directory.join(name)
}

fn reference() -> String {
    let mut text = format!(
        "{HEADING}\nThis table is generated from the agent's source code. The series of a \
         histogram have the suffixes `_bucket`, `_sum` and `_count`.\n\n\
         | Metric | Type | Labels | Description |\n|---|---|---|---|\n"
    );
    for family in families::ALL {
        let labels = family.labels.iter().map(|label| format!("`{label}`"));
        let labels: Vec<_> = labels.collect();
        let (name, kind) = (family.exposed(), family.kind.name());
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
fn the_documentation_lists_these_metrics() {
    let page = fs::read_to_string(document("README.md")).unwrap();
    let at = page.find(HEADING).expect("a list of metrics");
    assert!(
        page[at..] == reference(),
        "docs/monitoring/README.md is out of date: regenerate it with `cargo test -p overlay-agent --lib -- --ignored write_reference`"
    );
}

#[test]
#[ignore = "writes docs/monitoring/README.md, after a change of the metrics"]
fn write_reference() {
    let mut page = fs::read_to_string(document("README.md")).unwrap();
    page.truncate(page.find(HEADING).unwrap_or(page.len()));
    fs::write(document("README.md"), page + &reference()).unwrap();
}

/// Everything in a text that is named as our metrics are.
fn named(text: &str) -> BTreeSet<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words.filter(|word| word.starts_with("overlay_")).collect()
}

#[test]
fn dashboard_and_alerts_ask_for_metrics_that_there_are() {
    let mut known = BTreeSet::new();
    for family in families::ALL {
        let name = family.exposed();
        if family.kind == FamilyKind::Histogram {
            known.extend(["_bucket", "_sum", "_count"].map(|part| format!("{name}{part}")));
        } else {
            known.insert(name);
        }
    }
    for (file, least) in [("dashboard.json", 25), ("rules.yml", 15)] {
        let text = fs::read_to_string(document(file)).unwrap();
        let named = named(&text);
        assert!(named.len() >= least, "{file} names {}", named.len());
        for name in named {
            assert!(known.contains(name), "{file}: there is no metric {name}");
        }
    }
}

#[test]
fn every_panel_of_the_dashboard_asks_the_data_source_that_people_choose() {
    let text = fs::read_to_string(document("dashboard.json")).unwrap();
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
