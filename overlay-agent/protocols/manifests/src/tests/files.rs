//! The forms in which people save policies, and errors outside `spec`.

use overlay_policy::LabelSelector;
use overlay_primitives::diagnostic::Message;

use super::{assert_rejected, document, error_of, policy};
use crate::{parse_file, to_manifest};

const DB: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: db
  namespace: shop
spec:
  podSelector:
    matchLabels:
      app: db
  ingress:
  - from:
    - podSelector:
        matchLabels:
          app: web
    ports:
    - port: 5432
";

/// Returns `NAMESPACE/NAME:LINE` for each policy.
#[track_caller]
fn found(file: &str) -> Vec<String> {
    let documents = parse_file(file.as_bytes()).unwrap().into_iter();
    documents
        .map(|it| format!("{}/{}:{}", it.namespace, it.name, it.line))
        .collect()
}

#[test]
fn policies_are_found_among_comments_and_empty_documents() {
    let (a, b) = (document("a", "{}"), document("b.c", "{}"));
    let file = format!("# first\n---\n---\n{a}---\n# nothing\n---\n{b}...\n---\n");
    assert_eq!(found(&file), ["default/a:4", "default/b.c:11"]);
    assert_eq!(found(&("# comment\n".repeat(500) + DB)), ["shop/db:501"]);
    for empty in [
        "",
        "\n",
        "---",
        "# comment",
        "null",
        "kind: List\nitems: []",
    ] {
        assert!(found(empty).is_empty(), "{empty}");
    }
}

#[test]
fn line_endings_and_encodings_do_not_change_a_policy() {
    let expected = parse_file(DB.as_bytes()).unwrap();
    let windows = format!("\u{feff}{}", DB.replace('\n', "\r\n"));
    let little: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = windows.encode_utf16().flat_map(u16::to_be_bytes).collect();
    for bytes in [windows.as_bytes(), &little, &big, DB.trim_end().as_bytes()] {
        assert_eq!(parse_file(bytes).unwrap(), expected);
    }
    let concatenated = format!("{}---\n{windows}", document("a", "{}"));
    assert_eq!(found(&concatenated), ["default/a:1", "shop/db:6"]);
}

#[test]
fn unreadable_encodings_are_rejected_with_a_remedy() {
    let error = parse_file(b"kind: List\n# caf\xe9\n").unwrap_err();
    assert_eq!(error.line, Some(2));
    assert_eq!(
        Message::from_display(&error).remedy(),
        "save the file as UTF-8"
    );
    let error = parse_file(b"k\0i\0").unwrap_err();
    assert_eq!(error.line, None);
    assert!(error.to_string().starts_with("the file contains NUL bytes"));
}

#[test]
fn json_is_accepted_on_one_line_and_indented_with_tabs() {
    let expected = parse_file(DB.as_bytes()).unwrap();
    let manifest = to_manifest("shop", "db", &expected[0].policy);
    let indented = format!("{manifest:#}");
    for json in [manifest.to_string(), indented.replace("  ", "\t"), indented] {
        assert_eq!(parse_file(json.as_bytes()).unwrap(), expected);
    }
}

#[test]
fn output_of_kubectl_get_is_accepted() {
    let file = r#"apiVersion: v1
items:
- apiVersion: networking.k8s.io/v1
  kind: NetworkPolicy
  metadata:
    annotations:
      kubectl.kubernetes.io/last-applied-configuration: |
        {"apiVersion":"networking.k8s.io/v1","kind":"NetworkPolicy"}
    creationTimestamp: "2026-01-02T03:04:05Z"
    generation: 1
    managedFields:
    - fieldsV1:
        f:metadata:
          f:annotations:
            .: {}
      manager: kubectl
    name: deny
    namespace: shop
    resourceVersion: "812"
    uid: 6f0c1c0e-93d4-4a0e-8d0b-3f0b4c7f2a11
  spec:
    podSelector: {}
    policyTypes:
    - Ingress
  status: {}
kind: List
metadata:
  resourceVersion: ""
"#;
    assert_eq!(found(file), ["shop/deny:3"]);
}

#[test]
fn only_the_items_of_a_network_policy_list_may_omit_their_type() {
    let list = |kind: &str| {
        format!(
            "apiVersion: networking.k8s.io/v1\nkind: {kind}\nitems:\n- metadata: {{name: a}}\n  spec: {{}}\n"
        )
    };
    assert_eq!(found(&list("NetworkPolicyList")), ["default/a:4"]);
    assert_rejected(&list("List"), "line 4: items[0] has no kind");
}

#[test]
fn aliases_and_merge_keys_are_expanded() {
    let aliased = "
  podSelector: &web
    matchLabels: &labels {app: web, tier: front}
  ingress:
  - from:
    - podSelector: *web
    - podSelector:
        matchLabels:
          tier: back
          <<: [*labels, {app: other, zone: a}]";
    let expanded = "
  podSelector: {matchLabels: {app: web, tier: front}}
  ingress:
  - from:
    - podSelector: {matchLabels: {app: web, tier: front}}
    - podSelector: {matchLabels: {app: web, tier: back, zone: a}}";
    assert_eq!(policy(aliased), policy(expanded));
    assert_rejected(
        "a: &a [*a]",
        "line 1: the alias refers to a value that contains it",
    );
    assert_rejected("a: *b", "the alias has no anchor");
    assert_rejected(
        "<<: text",
        "line 1: the value of the merge key << is not a mapping",
    );
}

#[test]
fn label_values_keep_their_text() {
    let spec = "{podSelector: {matchLabels: {a: 1.10, b: true, c: 007, d: no, e: null, 5: !!str null, 'x y': 'é=1'}}}";
    let labels = [
        ("a", "1.10"),
        ("b", "true"),
        ("c", "007"),
        ("d", "no"),
        ("e", ""),
        ("5", "null"),
        ("x y", "é=1"),
    ];
    assert_eq!(policy(spec).endpoints, LabelSelector::from_labels(labels));
}

#[test]
fn errors_give_the_line_the_field_and_the_remedy() {
    assert_eq!(
        error_of(&DB.replace("- from:", "- form:")),
        "line 11: spec.ingress[0] has the unknown field \"form\": did you mean \"from\"?"
    );
    for (old, new, expected) in [
        (
            "5432",
            "70000",
            "line 16: spec.ingress[0].ports[0].port is \"70000\"",
        ),
        (
            "    ports:",
            "      ports:",
            "line 15: spec.ingress[0].from[0] has the unknown field \"ports\"",
        ),
        (
            "  namespace:",
            "  namepsace:",
            "line 5: metadata has the unknown field \"namepsace\": did you mean \"namespace\"?",
        ),
        (
            "spec:",
            "sepc:",
            "line 6: the document has the unknown field \"sepc\"",
        ),
        ("  name: db\n", "", "line 3: metadata has no name"),
        (
            "name: db",
            "name: My_DB",
            "line 4: metadata.name is \"My_DB\", which is not a valid name",
        ),
        ("name: db", "name: a..b", "not a valid name"),
        (
            "name: db",
            "name: a\u{2013}b",
            "a dash that is not an ASCII hyphen",
        ),
        (
            "shop",
            "a.b",
            "line 5: metadata.namespace is \"a.b\", which is not a valid namespace",
        ),
        (
            "kind: NetworkPolicy\n",
            "",
            "line 1: the document has no kind",
        ),
        (
            "kind: NetworkPolicy",
            "kind: Deployment",
            "line 2: kind is \"Deployment\"",
        ),
        (
            "kind: NetworkPolicy",
            "kind: CiliumNetworkPolicy",
            "line 2: kind is \"CiliumNetworkPolicy\"",
        ),
        (
            "networking.k8s.io/v1",
            "projectcalico.org/v3",
            "line 1: apiVersion is \"projectcalico.org/v3\"",
        ),
        (
            "apiVersion: networking.k8s.io/v1\n",
            "",
            "line 1: the document has no apiVersion",
        ),
        (
            "      app: db\n",
            "      app: db\n      app: web\n",
            "line 10: the key \"app\" occurs twice",
        ),
        (
            "app: db",
            "app: !db",
            "line 9: the YAML tag \"!db\" is not supported",
        ),
        (
            "app: db",
            "app: {{ .Values.app }}",
            "line 9: a key is not text",
        ),
        (
            "app: db",
            "app: a: b",
            "line 9: the file is not valid YAML or JSON",
        ),
    ] {
        assert_rejected(&DB.replace(old, new), expected);
    }
    assert_rejected(&document("a", ""), "line 1: the document has no spec");
    assert_rejected("text", "line 1: the document must be a mapping");
    assert_rejected(
        &document(&"a".repeat(254), "{}"),
        "\"..., which is not a valid name",
    );
}

#[test]
fn indentation_with_tabs_is_named_as_the_cause() {
    for (old, new, line) in [
        ("  name:", "\tname:", 4),
        ("  namespace:", "\tnamespace:", 5),
    ] {
        assert_rejected(
            &DB.replace(old, new),
            &format!("line {line}: the line is indented with a tab"),
        );
    }
}

#[test]
fn a_policy_may_be_defined_only_once_per_namespace() {
    assert_rejected(
        &format!("{DB}---\n{DB}"),
        "line 18: policy shop/db is already defined in line 1",
    );
    assert_rejected(
        &format!("{DB}{DB}"),
        "line 17: the key \"apiVersion\" occurs twice",
    );
    let other = DB.replace("shop", "''");
    assert_eq!(
        found(&format!("{DB}---\n{other}")),
        ["shop/db:1", "default/db:18"]
    );
}

#[test]
fn errors_escape_control_characters_from_the_file() {
    let error = error_of(&document(
        "a",
        r#"{podSelector: {matchLabels: {"\e[2J": []}}}"#,
    ));
    assert!(error.contains(r"matchLabels.\u001b[2J must be"), "{error}");
    let error = error_of(&document("a", r#"{"\e[2J": 1}"#));
    assert!(error.contains(r#"unknown field "\u{1b}[2J""#), "{error}");
}
