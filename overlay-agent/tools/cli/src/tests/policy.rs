//! Tests of the `overlay policy` commands.

use overlay_manifests::{MAX_FILE_BYTES, parse_file};

use super::*;

const MANIFEST: &str = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata:\n  name: \
                        db\n  namespace: shop\nspec:\n  podSelector: {}\n";

#[tokio::test]
async fn policy_apply_sends_directories_and_standard_input_in_one_request() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    for name in ["b.yml", "a.yaml", "notes.txt"] {
        fs::write(running.path().join(name), MANIFEST).unwrap();
    }
    let directory = running.path().display();
    let line = format!("policy apply -f {directory} - --network lab --dry-run");
    let result = run_with(&running, &line, TestInput::Piped(MANIFEST)).await;
    assert_eq!(result.out, "default/db created (dry run)\n", "{result:?}");
    assert_eq!(
        result.err,
        "warning: policy default/db selects no endpoint\n"
    );
    let files = format!("{directory}/a.yaml,{directory}/b.yml,standard input");
    let call = format!("apply_policies {files} Some(\"lab\") true");
    assert_eq!(running.fake.calls(), [call]);
}

#[tokio::test]
async fn policy_file_may_exceed_the_usual_size_of_an_api_request() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let file = running.path().join("large.yaml");
    fs::write(&file, "#".repeat(MAX_FILE_BYTES / 2 + 1)).unwrap();
    let line = format!("policy apply -f {}", file.display());
    let result = run_with(&running, &line, TestInput::Piped("")).await;
    assert_eq!(result.status, 0, "{result:?}");
    let twice = format!("{line} {}", file.display());
    let result = run_with(&running, &twice, TestInput::Piped("")).await;
    assert!(result.err.contains("bytes in total"), "{result:?}");
}

#[tokio::test]
async fn invalid_policy_arguments_exit_2_without_calling_the_agent() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    fs::write(running.path().join("empty"), "\n").unwrap();
    fs::write(running.path().join("broken"), "kind: [\n").unwrap();
    let large = fs::File::create(running.path().join("large")).unwrap();
    large.set_len(MAX_FILE_BYTES as u64 + 1).unwrap();
    for (line, message) in [
        ("apply", "--file"),
        ("apply -f DIR/missing", "cannot read"),
        ("apply -f DIR/empty", "is empty"),
        ("apply -f DIR/large", "too large"),
        ("apply -f DIR", "has no .yaml"),
        ("apply -f -", "standard input is empty"),
        ("rm", "required"),
        ("rm -f DIR/broken", "broken: "),
        ("mode off", "enforce"),
        ("mode audit --unset", "--unset"),
        ("explain a b 0", "not a valid port"),
        ("explain a b 80/icmp", "not a valid port"),
    ] {
        let line = format!("policy {line}").replace("DIR", &running.path().to_string_lossy());
        let result = run_with(&running, &line, TestInput::Piped("")).await;
        assert_eq!(result.status, 2, "{line}: {result:?}");
        assert!(result.err.contains(message), "{line}: {}", result.err);
    }
    assert_eq!(running.fake.calls(), [""; 0]);
}

#[tokio::test]
async fn policy_rm_takes_the_names_from_a_file() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let result = run_with(&running, "policy rm -f -", TestInput::Piped(MANIFEST)).await;
    assert_eq!(result.out, "shop/db removed\n", "{result:?}");
}

#[tokio::test]
async fn policy_listings_show_source_mode_and_rules() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    assert_eq!(
        run_ok(&running, "policy ls").await,
        "\
NAMESPACE   NAME      SOURCE    NETWORK   DIRECTIONS   MODE                     ENDPOINTS
default     db        cluster   (all)     ingress      enforce (audit in lab)   2
"
    );
    assert_eq!(run_ok(&running, "policy ls -q -f namespace=shop").await, "");
    let json = run_ok(&running, "policy ls --json").await;
    assert_eq!(json, run_ok(&running, "policy inspect db").await);
    let table = run_ok(&running, "policy inspect default/db --format table").await;
    let rules =
        "Ingress:      rule 1 allows from any address on 5432/tcp\nEgress:       not isolated\n";
    assert!(table.ends_with(rules), "{table}");
    let result = run_with(&running, "policy inspect shop/db", TestInput::Piped("")).await;
    assert_eq!(result.status, 1);
}

#[tokio::test]
async fn policy_mode_sets_unsets_and_lists() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    run_ok(&running, "policy mode audit --namespace shop").await;
    run_ok(&running, "policy mode --unset --network lab").await;
    assert_eq!(
        running.fake.calls(),
        [
            "set_policy_mode audit None Some(\"shop\")",
            "unset_policy_mode Some(\"lab\") None"
        ]
    );
    assert_eq!(
        run_ok(&running, "policy mode --network my-net").await,
        "NETWORK   NAMESPACE   MODE\n(all)     (all)       enforce (default)\n"
    );
    assert_eq!(
        run_ok(&running, "policy mode --host-paths").await,
        "audit\n"
    );
    let line = "policy mode enforce --host-paths";
    assert_eq!(run_ok(&running, line).await, "enforce\n");
}

#[tokio::test]
async fn policy_mode_lists_the_modes_of_a_network_that_may_be_removed() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let listed = run_ok(&running, "policy mode --network lab").await;
    assert!(listed.contains("audit"), "{listed}");
    assert_eq!(running.fake.calls(), ["policy_modes"]);
}

#[tokio::test]
async fn policy_explain_starts_with_the_verdict_and_exits_0() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    assert_eq!(
        run_ok(&running, "policy explain web db 5432").await,
        "\
denied: web to db on 5432/tcp (audit mode: the connection passes and is reported)

web-1 (10.0.9.2) to 10.0.9.3 on 5432/tcp in network lab
  egress:  allowed: rule 2 of policy default/web allows connections to any address on any port
  ingress: denied (audit mode): the destination is isolated by default/db, and no rule matches
"
    );
    let json = run_ok(&running, "policy explain web db icmp --json").await;
    assert!(json.contains("\"allowed\": false"), "{json}");
    assert_eq!(
        running.fake.calls(),
        [
            "explain_policy web db 5432/tcp",
            "explain_policy web db 0/icmp"
        ]
    );
}

#[tokio::test]
async fn policy_suggest_prints_a_file_that_apply_accepts() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let result = run_with(&running, "policy suggest -d 0s", TestInput::Piped("")).await;
    assert_eq!(result.status, 0, "{result:?}");
    let note = "connections may be missing: n2 has 5 more flows";
    assert!(result.out.starts_with(&format!("# {note}\n")), "{result:?}");
    assert!(result.err.contains(note), "{result:?}");
    assert!(result.out.contains("5432"), "{result:?}");
    assert!(!parse_file(result.out.as_bytes()).unwrap().is_empty());
    let line = "policy suggest -d 0s --network my-net";
    let result = run_with(&running, line, TestInput::Piped("")).await;
    assert_eq!(result.out, "");
    assert!(result.err.contains("saw no connection"), "{result:?}");
}
