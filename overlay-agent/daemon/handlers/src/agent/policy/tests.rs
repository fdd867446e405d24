//! Tests of how requests become row writes, and of the listings and problems that result.

use overlay_api::{
    Code,
    policy::{PolicyAction, PolicyFile},
};
use overlay_cluster::{
    rows::log,
    testing::{BLUE, GREEN, id, view, vni},
};
use overlay_policy::{NetworkPolicy, PolicyId, PolicySet, PolicySource};
use overlay_primitives::diagnostic::ProblemCode;

use super::{changes::*, problems::*, *};
use crate::integration::{CommandHost, Integration};

fn manifest(name: &str, app: &str) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata:\n  name: {name}\nspec:\n  \
         podSelector:\n    matchLabels:\n      app: {app}\n"
    )
}

fn file(name: &str, text: String) -> PolicyFile {
    let name = name.into();
    PolicyFile { name, text }
}

fn one_db() -> Vec<(Vni, Arc<Identity>)> {
    vec![(vni(BLUE), Arc::new(Identity::from_labels([("app", "db")])))]
}

/// Returns the set of a node on which Kubernetes has the policy `shop/pods` in the green network.
fn kubernetes_set() -> PolicySet {
    let id = PolicyId {
        namespace: "shop".into(),
        name: "pods".into(),
        network: Some(vni(GREEN)),
        source: PolicySource::Kubernetes,
    };
    let mut set = PolicySet::default();
    set.policies.insert(id, Arc::new(NetworkPolicy::default()));
    let scope = (Some(vni(GREEN)), None);
    set.modes.scopes.insert(scope, PolicyMode::Audit);
    set
}

fn catalog_of(rows: &Rows) -> Catalog {
    Catalog::new(kubernetes_set(), rows.clone(), view().networks)
}

fn store(rows: &mut Rows, write: RowWrite) {
    log::write(rows, 1, write, |_| true).unwrap();
}

fn apply(rows: &mut Rows, text: String, network: Option<u32>) -> PolicyChanges {
    let (files, network) = ([file("a.yaml", text)], network.map(vni));
    let (write, changes) = plan_apply(&catalog_of(rows), &files, network, one_db).unwrap();
    store(rows, write);
    changes
}

#[test]
fn policy_apply_warns_of_unused_policies_and_of_audit_mode() {
    let mut rows = Rows::new();
    let first = apply(&mut rows, manifest("db", "db"), Some(BLUE));
    assert_eq!(first.changes[0].action, PolicyAction::Created);
    assert_eq!(first.warnings, [""; 0]);
    let second = apply(&mut rows, manifest("web", "web"), None);
    let [unused, audit] = &second.warnings[..] else {
        panic!("{second:?}");
    };
    assert!(
        unused.contains("default/web selects no endpoint") && unused.contains("overlay.namespace")
    );
    assert!(
        audit.contains("in net-4097, because of audit mode"),
        "{audit}"
    );
}

#[test]
fn policy_apply_does_not_call_a_policy_unused_if_the_node_cannot_see_its_endpoints() {
    let mut view = view();
    view.networks.remove(&vni(GREEN));
    let catalog = catalog_of(&Rows::new()).with_view(&view);
    let files = [file("a.yaml", manifest("web", "web"))];
    for (network, expected) in [(Some(BLUE), true), (Some(GREEN), false), (None, false)] {
        let (_, changes) = plan_apply(&catalog, &files, network.map(vni), one_db).unwrap();
        let warns = changes.warnings.iter().any(|it| it.contains("no endpoint"));
        assert_eq!(warns, expected, "{network:?}");
    }
}

#[test]
fn policy_apply_names_the_file_and_line_of_an_error() {
    let catalog = catalog_of(&Rows::new());
    let valid = || file("a.yaml", manifest("db", "db"));
    for (other, expected) in [
        (
            manifest("db", "web"),
            "default/db is already defined (a.yaml: line",
        ),
        (manifest("web", "web") + "  ingres: []\n", "ingres"),
    ] {
        let files = [valid(), file("b.yaml", other)];
        let error = plan_apply(&catalog, &files, None, one_db).unwrap_err();
        assert_eq!(error.code, Code::BadRequest);
        let text = error.to_string();
        assert!(
            text.starts_with("b.yaml: line ") && text.contains(expected),
            "{text}"
        );
    }
    assert!(plan_apply(&catalog, &[], None, one_db).is_err());
}

#[test]
fn policy_apply_takes_a_thousand_policies_and_refuses_what_exceeds_one_command() {
    let many = |prefix: &str| {
        let all = (0..1000).map(|n| manifest(&format!("{prefix}-{n}"), "db"));
        Vec::from_iter(all).join("---\n")
    };
    let mut rows = Rows::new();
    assert_eq!(apply(&mut rows, many("db"), None).changes.len(), 1000);
    let files = [file("long.yaml", many(&"long".repeat(28)))];
    let error = plan_apply(&catalog_of(&rows), &files, None, one_db).unwrap_err();
    assert_eq!(error.code, Code::TooLarge);
    assert!(
        error.message.contains("1000 policies in one step"),
        "{error}"
    );
}

#[test]
fn policy_apply_counts_large_policies_instead_of_their_rows_and_stops_early() {
    // Each policy has 8,000 single IPv6 addresses, which take more than half of a command.
    let large = |name: &str| {
        let peers = "{ipBlock: {cidr: '2001:db8::1/128'}}, ".repeat(100);
        let rules = format!("  ingress: [&r {{from: [{peers}]}}{}]\n", ", *r".repeat(79));
        file(name, manifest(name, "db") + &rules)
    };
    let catalog = catalog_of(&Rows::new());
    let files = [large("a"), large("b"), file("c", "[".to_owned())];
    assert!(plan_apply(&catalog, &files[..1], None, one_db).is_ok());
    for (count, expected) in [(2, "change 2 policies in"), (3, "the files before c")] {
        let error = plan_apply(&catalog, &files[..count], None, one_db).unwrap_err();
        assert_eq!(error.code, Code::TooLarge);
        assert!(error.message.contains(expected), "{error}");
    }
}

#[test]
fn policy_removal_needs_an_unambiguous_stored_policy() {
    let mut rows = Rows::new();
    for (name, network) in [
        ("one", Some(BLUE)),
        ("two", Some(BLUE)),
        ("two", Some(GREEN)),
        ("all", None),
    ] {
        apply(&mut rows, manifest(name, "db"), network);
    }
    let catalog = catalog_of(&rows);
    let remove = |names: &[&str], network: Option<u32>| {
        let names = Vec::from_iter(names.iter().map(|it| (*it).to_owned()));
        let planned = plan_removal(&catalog, &names, network.map(vni));
        planned
            .map(|(write, _)| write.rows.len())
            .map_err(|it| it.to_string())
    };
    assert_eq!(remove(&["one", "default/one", "all"], None), Ok(2));
    assert_eq!(remove(&["two"], Some(GREEN)), Ok(1));
    for (name, network, expected) in [
        ("two", None, "network net-4096, network net-4097"),
        ("all", Some(BLUE), "applied for all networks"),
        ("shop/one", None, "does not exist"),
        (
            "shop/pods",
            None,
            "kubectl -n shop delete networkpolicy pods",
        ),
    ] {
        let error = remove(&["one", name], network).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn policy_listing_has_both_sources_and_omits_hidden_networks() {
    let mut rows = Rows::new();
    apply(&mut rows, manifest("all", "db"), None);
    apply(&mut rows, manifest("green", "db"), Some(GREEN));
    let listed = catalog_of(&rows).describe(None, one_db);
    let found = listed
        .iter()
        .map(|it| (it.name.as_str(), it.mode, it.endpoints));
    assert_eq!(
        Vec::from_iter(found),
        [
            ("all", PolicyMode::Enforce, 1),
            ("green", PolicyMode::Audit, 0),
            ("pods", PolicyMode::Audit, 0),
        ]
    );
    assert_eq!(listed[0].audit_networks, ["net-4097"]);
    assert_eq!(catalog_of(&rows).describe(Some(vni(BLUE)), one_db).len(), 1);
    let mut networks = view().networks;
    networks.remove(&vni(GREEN));
    let worker = Catalog::new(kubernetes_set(), rows, networks);
    assert_eq!(worker.describe(None, one_db).len(), 1);
    assert_eq!(worker.modes().len(), 1);
}

#[derive(Debug)]
struct RemoteShell;

impl Integration for RemoteShell {
    fn wrap_command(&self, host: CommandHost, command: &str) -> Option<String> {
        Some(format!("on {host:?} -- {command}"))
    }
}

#[test]
fn default_audit_mode_is_reported_differently_from_a_configured_one() {
    let (mut view, mut set) = (view(), kubernetes_set());
    let [default] = &audit_findings(&set, &view, &[Arc::new(RemoteShell)])[..] else {
        panic!("one finding");
    };
    assert_eq!(default.code, ProblemCode::POLICY_AUDIT_DEFAULT);
    let command = "`on Manager -- overlay policy mode enforce --network net-4097`";
    assert!(default.to_string().contains(command), "{default}");
    assert!(catalog_of(&view.rows).modes()[1].default);
    set.policies.clear();
    assert!(audit_findings(&set, &view, &[]).is_empty());
    let (green, audit) = (Some(vni(GREEN)), Some(PolicyMode::Audit));
    let write = plan_mode(&view.rows, green, None, audit).unwrap();
    store(&mut view.rows, write);
    let configured = audit_findings(&set, &view, &[]);
    assert_eq!(configured[0].code, ProblemCode::POLICY_AUDIT_MODE);
    assert!(!catalog_of(&view.rows).modes()[1].default);
    for invalid in ["", "Shop", "a/b"] {
        assert!(plan_mode(&view.rows, None, Some(invalid), audit).is_err());
    }
}

#[test]
fn audit_mode_of_a_migration_is_reported_with_its_end() {
    let mut view = view();
    let label = overlay_policy::pod_mode::MIGRATION_LABEL;
    let labels = overlay_cluster::names::Labels::new([(label.into(), "true".into())].into());
    view.networks.get_mut(&vni(GREEN)).unwrap().labels = labels.unwrap();
    let finding = audit_findings(&kubernetes_set(), &view, &[]).remove(0);
    assert_eq!(finding.code, ProblemCode::POLICY_AUDIT_MIGRATION);
    assert!(finding.to_string().contains("`formerSubnets`"), "{finding}");
}

#[test]
fn migration_that_starts_after_the_installation_is_reported_in_either_mode() {
    use overlay_policy::pod_mode::{audit_migration, enforce_by_default};

    let (mut view, mut set, pods) = (view(), kubernetes_set(), vni(GREEN));
    let write = enforce_by_default(&view.rows);
    store(&mut view.rows, write);
    let write = audit_migration(&view.rows, pods, true);
    store(&mut view.rows, write);
    set.modes.scopes.insert((None, None), PolicyMode::Enforce);
    let audited = audit_findings(&set, &view, &[]).remove(0);
    assert_eq!(audited.code, ProblemCode::POLICY_AUDIT_MIGRATION);
    assert_eq!(enforced_migration_finding(&set, &view, pods, &[]), None);
    set.modes.scopes.remove(&(Some(pods), None));
    let enforced = enforced_migration_finding(&set, &view, pods, &[]).unwrap();
    assert_eq!(enforced.code, ProblemCode::POLICY_MIGRATION_ENFORCED);
}

#[test]
fn retained_policies_are_a_problem_above_half_of_their_limit_or_after_a_discard() {
    use overlay_cluster::rows::RowKey;
    use overlay_policy::{retained::cleanup::MAX_COPIES, testing::raw_row};

    let key = |kind: &str, name: &str| RowKey {
        of: RowSubject::Cluster,
        kind: kind.into(),
        name: name.into(),
    };
    let copy = |number: usize| {
        (
            key("retained/old/policy", &number.to_string()),
            raw_row("{}"),
        )
    };
    let copies = |count: usize| Rows::from_iter((0..count).map(copy));
    let mut rows = copies(MAX_COPIES / 2);
    assert_eq!(retained_finding(&rows), None);
    let high = retained_finding(&copies(MAX_COPIES / 2 + 1)).unwrap();
    assert!(high.to_string().contains("networks old use"), "{high}");
    rows.insert(
        key("retained_discards", ""),
        raw_row(r#"{"networks":["lost"]}"#),
    );
    let discarded = retained_finding(&rows).unwrap();
    assert!(discarded.to_string().contains("of lost,"), "{discarded}");
}

#[test]
fn undecodable_policies_and_outdated_nodes_are_named_in_problems() {
    let mut view = view();
    apply(&mut view.rows, manifest("db", "db"), None);
    assert_eq!(
        undecodable_finding(&catalog_of(&view.rows).set, &view),
        None
    );
    for row in view.rows.values_mut() {
        row.fields = Default::default();
    }
    let finding = undecodable_finding(&catalog_of(&view.rows).set, &view).unwrap();
    assert!(
        finding.to_string().contains("policy default/db"),
        "{finding}"
    );
    assert_eq!(outdated_finding(&view), None);
    for n in [3, 2] {
        view.peers.get_mut(&id(n)).unwrap().contact.software = "0.4.0".parse().unwrap();
    }
    let finding = outdated_finding(&view).unwrap();
    assert!(
        finding.to_string().contains("on node-2, node-3:"),
        "{finding}"
    );
}

#[test]
fn policy_mode_unset_keeps_a_stored_mode_for_the_pod_network() {
    let (pods, other) = (Some(vni(GREEN)), Some(vni(BLUE)));
    for (stored, refused) in [
        (vec![], [false, false, false]),
        (vec![None, other], [true, false, false]),
        (vec![pods, other], [false, true, false]),
        (vec![None, pods], [false, false, false]),
    ] {
        let mut rows = Rows::new();
        for network in &stored {
            let write = plan_mode(&rows, *network, None, Some(PolicyMode::Enforce)).unwrap();
            store(&mut rows, write);
        }
        let is_refused = |network| check_unset(&catalog_of(&rows), network, vni(GREEN)).is_err();
        assert_eq!([None, pods, other].map(is_refused), refused, "{stored:?}");
    }
}
