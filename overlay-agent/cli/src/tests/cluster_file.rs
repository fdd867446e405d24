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
async fn ping_all_names_the_nodes_that_do_not_respond() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let out = run_ok(&running, "ping --all").await;
    assert_eq!(out, "n2: reachable (plain), route: 192.0.2.2\n");

    let running = TestApiServer::start(FakeBackend::degraded()).await;
    let result = run_with(&running, "ping --all", TestInput::Piped("")).await;
    assert_eq!(result.status, 1);
    assert!(result.out.starts_with("n2: NOT REACHABLE"), "{result:?}");
}
