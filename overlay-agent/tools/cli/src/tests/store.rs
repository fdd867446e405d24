//! Tests of `overlay store`, and of the etcd options of `init` and `restore`.

use overlay_api_server::testing::CLUSTER_KEY;
use serde_json::{Value, json};

use super::*;

async fn run_json(running: &TestApiServer, line: &str) -> Value {
    let out = run_ok(running, &format!("{line} --format json")).await;
    serde_json::from_str(&out).unwrap()
}

#[tokio::test]
async fn init_with_etcd_prints_the_cluster_key() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let line = "init --advertise 192.0.2.1 --store https://a:2379,https://b:2379";
    let out = run_ok(&running, line).await;
    assert!(out.contains(&format!("\n    {CLUSTER_KEY}\n")), "{out}");
    assert!(out.contains("password manager"), "{out}");
    let call = running.fake.take_calls().remove(0);
    let expected = r#"endpoints: ["https://a:2379", "https://b:2379"], prefix: "/overlay""#;
    assert!(call.contains(expected), "{call}");
    assert_eq!(run_json(&running, line).await["cluster_key"], CLUSTER_KEY);
}

#[tokio::test]
async fn store_show_lists_the_etcd_settings_on_a_worker() {
    let running = TestApiServer::start(FakeBackend::worker()).await;
    assert_eq!(
        run_ok(&running, "store show").await,
        "\
Store:        etcd
Endpoints:    https://etcd-1:2379,https://etcd-2:2379
Prefix:       /overlay
CA:           /etc/overlay/etcd-ca.pem
"
    );
    assert_eq!(run_json(&running, "store show").await["kind"], "etcd");
}

#[tokio::test]
async fn store_move_sends_normalized_settings_with_absolute_paths() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let line = "store move https://a/, b:12379,https://a:2379 --store-prefix prod/ \
                --store-ca ca.pem --store-cert /c.pem --store-key /k.pem";
    let etcd = json!({
        "endpoints": ["https://a:2379", "https://b:12379"],
        "prefix": "/prod",
        "ca_file": std::env::current_dir().unwrap().join("ca.pem"),
        "cert_file": "/c.pem",
        "key_file": "/k.pem",
    });
    let store = json!({"kind": "etcd", "etcd": etcd});
    assert_eq!(
        run_json(&running, line).await,
        json!({"store": store, "changed": true, "cluster_key": CLUSTER_KEY})
    );
}

#[tokio::test]
async fn store_move_reports_what_changed() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let out = run_ok(&running, "store move http://a:1").await;
    let moved = "The cluster state is now in etcd at http://a:1, prefix /overlay.\n\n";
    assert!(out.starts_with(moved) && out.contains(CLUSTER_KEY), "{out}");
    assert_eq!(
        run_ok(&running, "store move Raft").await,
        "The cluster state is now in the built-in Raft log.\n\
         The cluster no longer uses its keys in etcd. You can delete them.\n"
    );
    let current = "store move etcd-1:2379,etcd-2:2379 --store-ca /etc/overlay/etcd-ca.pem";
    let out = run_ok(&running, current).await;
    assert!(out.ends_with("Nothing was changed.\n"), "{out}");
}

#[tokio::test]
async fn store_repair_and_rotate_key_print_their_results() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let out = run_ok(&running, "store repair").await;
    assert!(out.contains("state to etcd at https://etcd-1"), "{out}");
    let out = run_ok(&running, "store rotate-key").await;
    assert!(
        out.contains("old key") && out.contains(CLUSTER_KEY),
        "{out}"
    );
    let out = run_ok(&running, "store rotate-key -q").await;
    assert_eq!(out, format!("{CLUSTER_KEY}\n"));
    let rotated = run_json(&running, "store rotate-key").await;
    assert_eq!(rotated, json!({"cluster_key": CLUSTER_KEY}));
    let calls = running.fake.calls();
    assert_eq!(calls[..2], ["repair_store", "rotate_cluster_key"]);
}

#[tokio::test]
async fn restore_from_etcd_sends_no_backup_and_warns_about_evicted_nodes() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let line = "restore --store https://a:1 --key-file -";
    let result = run_with(&running, line, TestInput::Piped("key\n")).await;
    assert_eq!(result.status, 2, "{result:?}");
    assert!(result.err.contains("evicted again"), "{result:?}");
    assert_eq!(running.fake.calls(), [""; 0]);

    let line = format!("{line} --yes");
    let result = run_with(&running, &line, TestInput::Piped("key\n")).await;
    assert_eq!(result.status, 0, "{result:?}");
    assert!(result.out.contains("evicted again"), "{result:?}");
    let calls = running.fake.calls();
    assert_eq!(calls.len(), 1, "{calls:?}");
    for part in ["Blob(0 bytes)", r#"endpoints: ["https://a:1"]"#] {
        assert!(calls[0].contains(part), "{calls:?}");
    }
}

#[tokio::test]
async fn invalid_store_arguments_never_reach_the_agent() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    for (line, expected) in [
        ("init --advertise 192.0.2.1 --store=,", "1 to 16 URLs"),
        ("init --advertise 192.0.2.1 --store-ca /a", "only to etcd"),
        ("store move", "<TARGET>"),
        ("store move rfat", "does not start with https://"),
        ("store move raft,https://a", "does not start with https://"),
        ("store move raft --store-prefix /a", "only to etcd"),
        ("store move https://a --store-prefix /", "key prefix"),
        ("store move https://a --store-cert /c", "both files"),
        ("store move http://a --store-ca /c", "use https URLs"),
        ("store move https://root:hunter2@a", "client certificate"),
        ("restore -y --store https://a", "--key-file"),
        ("restore -y --key-file -", "required"),
        ("restore -y --store-prefix /a", "only to etcd"),
        ("restore -y f --key-file - --store a:1", "cannot be used"),
    ] {
        let result = run_with(&running, line, TestInput::Piped("key\n")).await;
        assert_eq!(result.status, 2, "{line}: {result:?}");
        assert!(result.err.contains(expected), "{line}: {result:?}");
        assert!(!result.err.contains("hunter2"), "{line}: {result:?}");
    }
    assert_eq!(running.fake.calls(), [""; 0]);
}
