//! Tests of the cluster file's format and of the plan.

use overlay_api::{dry_run::ChangeCall, node::NodeStatus};
use overlay_api_server::testing::{node, service};
use overlay_cluster::identity::Role;
use proptest::prelude::*;
use serde_json::json;

use super::{
    format::parse,
    plan::{Cluster, plan},
};

const POLICY: &str = "apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: db}";

/// Has the manager n1, the workers n2 and n3, the network my-net, the service web and the policy db.
fn cluster() -> Cluster {
    let network = json!({
        "name": "my-net", "vni": 4097, "encrypted": true, "attachable": true, "replicate": false,
        "subnets": [{"subnet": "10.0.9.0/24", "gateway": "10.0.9.1", "ip_range": "10.0.9.0/24",
            "block_prefix": 28}],
        "rules": [], "labels": {}, "created": node(1, Role::Manager).joined,
    });
    let policy = json!({
        "namespace": "default", "name": "db", "source": "cluster", "network": null,
        "mode": "enforce", "audit_networks": [], "endpoints": 0, "selector": "", "ingress": [],
        "egress": null, "undecodable": false,
        "manifest": {
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"name": "db", "namespace": "default"},
            "spec": {"podSelector": {}, "policyTypes": ["Ingress"]},
        },
    });
    Cluster {
        nodes: vec![
            node(1, Role::Manager),
            node(2, Role::Worker),
            node(3, Role::Worker),
        ],
        networks: vec![serde_json::from_value(network).unwrap()],
        hosts: Vec::new(),
        relays: Vec::new(),
        routes: Vec::new(),
        services: vec![service()],
        policies: vec![serde_json::from_value(policy).unwrap()],
    }
}

fn changes(text: &str, cluster: &Cluster) -> Result<Vec<String>, String> {
    let file = parse(text).map_err(|error| error.to_string())?;
    let steps = plan(&file, cluster).map_err(|error| error.to_string())?;
    let changes = steps.iter().flat_map(|step| &step.changes);
    Ok(Vec::from_iter(changes.map(|it| {
        format!("{} {} {}", it.kind, it.name, it.action.name())
    })))
}

#[test]
fn cluster_file_that_matches_the_cluster_changes_nothing() {
    let text = format!(
        "nodes: [{{name: n1, role: manager, labels: {{zone: a}}}}, {{name: n2}}]\n\
         networks: [{{name: my-net, subnets: [10.0.9.0/24]}}, {{name: old, state: absent}}]\n\
         services: [{{name: Web, network: my-net, ports: ['80:8080/tcp'], published: ['8000:80']}}]\n\
         policies: [{{{POLICY}, spec: {{podSelector: {{}}}}}}]"
    );
    assert_eq!(changes(&text, &cluster()), Ok(Vec::new()));
    assert_eq!(changes("{}", &cluster()), Ok(Vec::new()));
}

#[test]
fn cluster_file_removes_before_it_creates_and_demotes_last() {
    let text = format!(
        "nodes: [{{name: n1, role: worker}}, {{name: n2, role: manager}}]\n\
         networks: [{{name: new, subnets: [10.0.9.0/25]}}, {{name: my-net, state: absent}}]\n\
         services: [{{name: api, network: new, ports: [80]}}, \
                    {{name: web, network: my-net, state: absent}}]\n\
         policies: [{{{POLICY}, spec: {{podSelector: {{}}}}, state: absent}}, \
                    {{{POLICY}, spec: {{podSelector: {{}}}}, network: new}}]"
    );
    assert_eq!(
        changes(&text, &cluster()).unwrap(),
        [
            "service my-net/web removed",
            "network my-net removed",
            "node n2 configured",
            "network new created",
            "policy default/db in network new created",
            "policy default/db removed",
            "service new/api created",
            "node n1 configured",
        ]
    );
}

#[test]
fn cluster_file_replaces_labels_and_resets_omitted_service_fields() {
    let text = "nodes: [{name: n2, labels: {rack: 7}}]\nservices: [{name: web, network: my-net}]";
    let steps = plan(&parse(text).unwrap(), &cluster()).unwrap();
    let (ChangeCall::UpdateNode(_, node), ChangeCall::UpdateService(_, _, service)) =
        (&steps[0].request, &steps[1].request)
    else {
        panic!("{steps:?}");
    };
    assert_eq!(node.labels_add.get("rack"), Some("7"));
    assert_eq!(node.labels_remove, ["zone"]);
    assert_eq!(node.role, None);
    assert_eq!(service.published, Some(Vec::new()));
    assert_eq!(steps[0].changes[0].before["labels"], json!({"zone": "b"}));
}

#[test]
fn cluster_file_sets_the_site_preference_of_new_and_existing_services() {
    use overlay_service::row::Preference;

    let text = "services: [{name: api, network: my-net, prefer: site}, \
        {name: web, network: my-net, ports: ['80:8080'], published: ['8000:80'], prefer: site}]";
    let steps = plan(&parse(text).unwrap(), &cluster()).unwrap();
    let preferences = steps.iter().map(|step| match &step.request {
        ChangeCall::CreateService(service) => Some(service.prefer),
        ChangeCall::UpdateService(_, _, service) => service.prefer,
        _ => None,
    });
    assert_eq!(Vec::from_iter(preferences), [Some(Preference::Site); 2]);
}

#[test]
fn cluster_file_changes_no_role_while_a_remaining_manager_is_down() {
    let mut cluster = cluster();
    cluster.nodes[1].role = Role::Manager;
    cluster.nodes[2].role = Role::Manager;
    cluster.nodes[2].status = NodeStatus::Down;
    let error = changes("nodes: [{name: n2, role: worker}]", &cluster).unwrap_err();
    assert!(error.contains("n3 is not reachable"), "{error}");
    assert!(changes("nodes: [{name: n3, role: worker}]", &cluster).is_ok());
    assert!(changes("nodes: [{name: n2, labels: {}}]", &cluster).is_ok());
}

#[test]
fn cluster_file_recreates_a_service_with_another_address() {
    let text = "services: [{name: web, network: my-net, addresses: [10.0.9.9]}]";
    assert_eq!(
        changes(text, &cluster()).unwrap(),
        ["service my-net/web removed", "service my-net/web created"]
    );
}

#[test]
fn cluster_file_applies_a_policy_before_it_removes_its_predecessor() {
    let mut cluster = cluster();
    cluster.policies[0].network = Some("my-net".into());
    let old = format!("{POLICY}, spec: {{podSelector: {{}}}}, network: my-net");
    let new = old.replace("name: db", "name: new");
    let text = format!("policies: [{{{old}, state: absent}}, {{{new}}}]");
    assert_eq!(
        changes(&text, &cluster).unwrap(),
        [
            "policy default/new in network my-net created",
            "policy default/db in network my-net removed",
        ]
    );
}

#[test]
fn cluster_file_removes_a_retained_policy_of_a_network_with_a_long_name() {
    let (mut cluster, name) = (cluster(), "x".repeat(100));
    cluster.policies[0].network = Some(overlay_policy::retained::retained_name(&name));
    let fields = format!("spec: {{podSelector: {{}}}}, network: {name}, state: absent");
    let text = format!("policies: [{{{POLICY}, {fields}}}]");
    assert_eq!(changes(&text, &cluster).unwrap().len(), 1);
}

#[test]
fn cluster_file_divides_policies_that_exceed_one_raft_command() {
    let item = format!("- {{{POLICY}, spec: {{podSelector: {{}}}}}}\n");
    let items = (0..1000).map(|it| item.replace("name: db", &format!("name: p{it}")));
    let file = parse(&format!("policies:\n{}", items.collect::<String>())).unwrap();
    let steps = plan(&file, &cluster()).unwrap();
    assert_eq!(steps.len(), 2);
    assert_eq!(steps[0].changes.len() + steps[1].changes.len(), 1000);
}

#[test]
fn invalid_cluster_file_is_rejected_with_a_reason() {
    for (text, reason) in [
        ("network: []", "unknown field"),
        ("networks: [{name: a, encrypt: true}]", "unknown field"),
        ("networks: [{name: a}, {name: A}]", "network A twice"),
        (
            "networks: [{name: a, options: [encrypted=false]}]",
            "item 1 of `networks`",
        ),
        (
            "networks: [{name: my-net, encrypted: false}]",
            "never be turned off",
        ),
        ("networks: [{name: my-net, options: [dns=false]}]", "(dns)"),
        (
            "networks: [{name: my-net, subnets: [10.0.8.0/24]}]",
            "(subnets)",
        ),
        ("services: [{name: a, network: b}]", "needs network b"),
        ("policies: [{kind: Pod}]", "item 1 of `policies`"),
        ("nodes: [{name: n9}]", "n9 is not in the cluster"),
        ("nodes: [{name: n1, role: worker}]", "no manager"),
    ] {
        let error = changes(text, &cluster()).expect_err(text);
        assert!(error.contains(reason), "{text}: {error}");
    }
}

#[test]
fn cluster_file_accepts_many_aliases_but_no_alias_bomb() {
    let items = (0..120).map(|it| format!("- {{<<: *web, name: s{it}, selector: *app}}\n"));
    let first = "- &web {name: web, network: a, selector: &app {app: web}}";
    let file = parse(&format!(
        "services:\n{first}\n{}",
        items.collect::<String>()
    ))
    .unwrap();
    assert_eq!(file.services[120].selector.get("app"), Some("web"));

    for seed in ["x".to_owned(), "x".repeat(100_000)] {
        let levels = (1..10).map(|it| {
            let aliases = vec![format!("*a{}", it - 1); 10];
            format!("- &a{it} {{k: [{}]}}\n", aliases.join(", "))
        });
        let text = format!(
            "policies:\n- &a0 {{k: {seed}}}\n{}",
            levels.collect::<String>()
        );
        let error = parse(&text).unwrap_err().to_string();
        assert!(error.contains("with its aliases expanded"), "{error}");
    }
}

#[test]
fn new_constraint_may_contain_a_directional_mark_but_no_override() {
    use overlay_api::network::NetworkCreate;
    use overlay_cluster::network::rules::Rule;

    for (rule, is_valid) in [("node.a==b\u{200f}", true), ("node.a!=b\u{202e}", false)] {
        assert!(rule.parse::<Rule>().is_ok(), "a stored rule stays readable");
        let file = json!({"networks": [{"name": "a", "constraints": [rule]}]});
        assert_eq!(parse(&file.to_string()).is_ok(), is_valid, "{rule:?}");
        let body = json!({"name": "a", "rules": [rule]});
        let request = serde_json::from_value::<NetworkCreate>(body);
        assert_eq!(request.is_ok(), is_valid, "{rule:?}");
    }
}

#[test]
fn cluster_file_ignores_custom_tags() {
    let file = parse("services: [{name: a, network: b, selector: {app: !unsafe web}}]").unwrap();
    assert_eq!(file.services[0].selector.get("app"), Some("web"));
}

#[test]
fn cluster_file_may_have_empty_documents() {
    for before in ["", "---\n", "# a\n---\n# b\n---\n", "---\n...\n---\n"] {
        for after in ["", "---", "---\n# c\n---\n", "...\n", "...\n---\n"] {
            let text = format!("{before}nodes:\n- name: n1\n{after}");
            for text in [text.replace('\n', "\r\n"), text] {
                assert_eq!(parse(&text).expect(&text).nodes.len(), 1, "{text}");
            }
        }
    }
    let error = parse("nodes: []\n---\n---\nnodes: []").unwrap_err();
    assert!(error.to_string().contains("second YAML"), "{error}");
}

#[test]
fn commented_out_items_remove_nothing() {
    for text in [
        "nodes:\nnetworks:\nservices:\npolicies:\n# - old\n",
        "nodes:\n- name: n1\n  labels:\n  # zone: a\n",
    ] {
        let file = parse(text).expect(text);
        assert!(file.nodes.iter().all(|it| it.labels.is_none()), "{text}");
        assert!(plan(&file, &cluster()).unwrap().is_empty(), "{text}");
    }
    for (key, remedy) in [
        ("ports", "write [] or delete the key"),
        ("selector", "write {} or delete the key"),
    ] {
        let text = format!("services:\n- name: web\n  network: my-net\n  {key}:\n  # old\n");
        let error = parse(&text).expect_err(&text).to_string();
        assert!(error.contains(remedy), "{error}");
    }
}

#[test]
fn cluster_file_errors_use_the_terms_of_the_file() {
    for (text, expected) in [
        (
            "nodes: []\nnodes: []",
            "line 2: the key \"nodes\" occurs twice",
        ),
        ("nodes: []\n---\nnodes: []", "line 3: the file has a second"),
        ("nodes: [*a]", "the alias has no anchor"),
        ("nodes: [", "not valid YAML or JSON"),
        ("nodes: 5", "must be a list"),
        ("nodes: [n1]", "must be a mapping"),
        (
            "nodes: [{name: n1, role: boss}]",
            "\"boss\" is not a valid value",
        ),
        ("networks: [{name: a, encrypted: 7}]", "true or false"),
        ("services: [{name: a}]", "the field `network` is missing"),
        ("services: [{name: ~, network: a}]", "the value is empty"),
        ("policies: [{state: gone}]", "`present` or `absent`"),
        ("policies: [{network: 5}]", "`network` is not text"),
    ] {
        let error = parse(text).expect_err(text).to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
    // The line of the internal JSON form of a policy means nothing to the user.
    let error = parse("\npolicies: [{kind: Pod}]").unwrap_err().to_string();
    assert!(!error.contains("line 1"), "{error}");
}

#[test]
fn cluster_file_never_changes_the_text_of_a_label() {
    let policy = |labels| {
        format!("policies: [{{{POLICY}, spec: {{podSelector: {{matchLabels: {labels}}}}}}}]")
    };
    for labels in ["{version: 1.10}", "{public: yes}", "{port: 0x10}"] {
        let error = parse(&policy(labels)).unwrap_err().to_string();
        assert!(error.contains("quotation marks"), "{labels}: {error}");
    }
    let file = parse(&policy("{version: '1.10'}")).unwrap();
    let selector = &file.policies[0].manifest["spec"]["podSelector"];
    assert_eq!(selector["matchLabels"]["version"], "1.10");
    let file = parse("nodes: [{name: n1, labels: {version: 1.10}}]").unwrap();
    let labels = file.nodes[0].labels.as_ref().unwrap();
    assert_eq!(labels.get("version"), Some("1.10"));
}

#[test]
fn cluster_file_may_list_5000_policies() {
    let spec = "{podSelector: {matchLabels: {app: db}}, ingress: [\
                {from: [{podSelector: {matchLabels: {app: web}}}], ports: [{port: 1}, {port: 2}]}, \
                {from: [{podSelector: {matchLabels: {app: job}}}], ports: [{port: 3}, {port: 4}]}]}";
    let items = (0..5000).map(|it| format!("- {{{POLICY}, network: n{it}, spec: {spec}}}\n"));
    let file = parse(&format!("policies:\n{}", items.collect::<String>())).unwrap();
    assert_eq!(file.policies.len(), 5000);
}

proptest! {
    #[test]
    fn cluster_file_with_arbitrary_fields_never_panics(
        list in "nodes|networks|services|policies",
        field in "labels|subnets|options|ports|published|network|state|spec",
        value in "\\[?[ -~]{0,24}\\]?",
    ) {
        let text = format!("{list}:\n- name: n1\n  {field}: {value}");
        let _result = changes(&text, &cluster());
    }
}
