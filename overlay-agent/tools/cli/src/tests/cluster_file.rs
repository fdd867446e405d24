//! Tests of `overlay apply` and `overlay ping --all`.

use super::*;

#[tokio::test]
async fn apply_changes_the_cluster_only_without_dry_run() {
    const FILE: &str = r#"{"networks": [{"name": "new", "subnets": ["10.1.0.0/24"]}]}"#;
    let running = TestApiServer::start(FakeBackend::default()).await;
    let created = || {
        let calls = running.fake.calls();
        calls.into_iter().find(|it| it.starts_with("create_"))
    };
    let result = run_with(&running, "apply -f - --dry-run", TestInput::Piped(FILE)).await;
    assert_eq!(result.out, "network new created (dry run)\n", "{result:?}");
    assert_eq!(created(), None);

    let result = run_with(&running, "apply -f - --format json", TestInput::Piped(FILE)).await;
    let report: serde_json::Value = serde_json::from_str(&result.out).unwrap();
    assert_eq!(report["changes"][0]["action"], "created");
    assert!(created().unwrap().contains("encrypted: true"));
}

#[tokio::test]
async fn apply_says_on_standard_error_that_nothing_changes() {
    const FILE: &str = "networks: []";
    let running = TestApiServer::start(FakeBackend::default()).await;
    let result = run_with(&running, "apply -f -", TestInput::Piped(FILE)).await;
    assert_eq!((result.status, &*result.out), (0, ""));
    assert!(result.err.starts_with("Nothing to change"), "{result:?}");

    let result = run_with(&running, "apply -f - --format json", TestInput::Piped(FILE)).await;
    assert_eq!((result.status, &*result.err), (0, ""));
}

#[tokio::test]
async fn apply_dry_run_uses_the_checks_of_the_agent() {
    const HIDES_NODE: &str = "networks: [{name: new, subnets: [192.0.2.0/24]}]";
    const POLICY: &str = "policies: [{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, \
                          metadata: {name: new}, spec: {podSelector: {}}}]";
    let running = TestApiServer::start(FakeBackend::default()).await;
    let result = run_with(
        &running,
        "apply -f - --dry-run",
        TestInput::Piped(HIDES_NODE),
    )
    .await;
    assert!(result.err.contains("node n1"), "{result:?}");

    let result = run_with(&running, "apply -f - --dry-run", TestInput::Piped(POLICY)).await;
    assert!(result.err.contains("selects no endpoint"), "{result:?}");
    let calls = running.fake.calls();
    assert_eq!(
        calls.last().unwrap(),
        "apply_policies default/new None true"
    );
}

#[tokio::test]
async fn apply_dry_run_warns_that_the_nodes_have_not_checked_an_encryption() {
    const FILE: &str = "networks: [{name: lab, encrypted: true, constraints: ['node.zone==a']}]";
    let running = TestApiServer::start(FakeBackend::default()).await;
    let result = run_with(&running, "apply -f - --dry-run", TestInput::Piped(FILE)).await;
    let warning = "have not checked the change of network lab";
    assert!(result.err.contains(warning), "{result:?}");
}

#[tokio::test]
async fn apply_warns_that_an_older_agent_cannot_check_the_changes() {
    const FILE: &str = "networks: [{name: new, subnets: [10.1.0.0/24]}]";
    let mut backend = FakeBackend::default();
    backend.is_previous_release = true;
    let running = TestApiServer::start(backend).await;
    let result = run_with(&running, "apply -f -", TestInput::Piped(FILE)).await;
    assert_eq!((result.status, &*result.out), (0, "network new created\n"));
    assert!(result.err.contains("older than this command"), "{result:?}");
}

#[tokio::test]
async fn ping_all_names_the_nodes_that_do_not_respond() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let out = run_ok(&running, "ping --all").await;
    assert_eq!(out, "n2: reachable (plain), route: 192.0.2.2\n");

    let running = TestApiServer::start(FakeBackend::degraded()).await;
    let result = run_with(&running, "ping --all", TestInput::Piped("")).await;
    assert_eq!(result.status, 1);
    assert!(result.out.starts_with("n2: NOT REACHABLE"), "{result:?}");
}

#[test]
fn label_values_must_not_contain_bidirectional_overrides() {
    for (value, is_valid) in [("b", true), ("b\u{202e}", false)] {
        let file = format!(r#"{{"nodes":[{{"name":"n","labels":{{"a":"{value}"}}}}]}}"#);
        assert_eq!(crate::cluster_file::format::parse(&file).is_ok(), is_valid);
    }
}
