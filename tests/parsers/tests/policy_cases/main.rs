//! Checks the compiled rules and `PolicySet::decide` against cases with known answers.
//!
//! A case is a directory with Kubernetes manifests and the file `expected.txt`, which lists the
//! allowed connections in the output format of np-guard/netpol-analyzer. `OVERLAY_POLICY_CASES`
//! names a directory that contains such cases. The built-in case always runs.
#![allow(clippy::disallowed_methods, reason = "the cases are files")]

mod check;
mod expected;
mod manifests;

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use self::{check::find_mismatches, expected::Expected, manifests::Cluster};

const EXPECTED_FILE: &str = "expected.txt";
/// Maximum number of mismatches that are printed for one case.
const MAX_PRINTED: usize = 10;

const WORKLOADS: &str = "
kind: Namespace
metadata: {name: ops, labels: {team: ops}}
---
kind: Deployment
metadata: {name: web}
spec: {template: {metadata: {labels: {app: web}}}}
---
kind: CronJob
metadata: {name: backup, namespace: ops}
spec: {jobTemplate: {spec: {template: {}}}}
---
kind: Service
metadata: {name: db}
---
kind: PodList
items:
- metadata:
    name: db-0
    labels: {app: db}
    ownerReferences: [{kind: StatefulSet, name: db, controller: true}]
  spec: {containers: [{ports: [{name: sql, containerPort: 5432}]}]}
";
const POLICIES: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db}
spec:
  podSelector: {matchLabels: {app: db}}
  policyTypes: [Ingress, Egress]
  ingress:
  - from: [{podSelector: {matchLabels: {app: web}}}]
  - from: [{namespaceSelector: {matchLabels: {team: ops}}}]
    ports: [{port: 7000, endPort: 7010}, {port: 7020}, {port: 9, protocol: SCTP}]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress: [{}]
  egress:
  - ports: [{port: sql}]
  - to: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.128.0.0/9]}}]
    ports: [{port: 53, protocol: UDP}]
";
const CONNECTIONS: &str = "\
0.0.0.0-255.255.255.255[External] => default/web[Deployment] : All Connections
0.0.0.0-255.255.255.255[External] => ops/backup[CronJob] : All Connections
default/web[Deployment] => 10.0.0.0-10.127.255.255[External] : UDP 53
default/web[Deployment] => default/db[StatefulSet] : TCP 5432
ops/backup[CronJob] => 0.0.0.0-255.255.255.255[External] : All Connections
ops/backup[CronJob] => default/db[StatefulSet] : SCTP 9,TCP 7000-7010,7020
ops/backup[CronJob] => default/web[Deployment] : All Connections
";

fn built_in_mismatches(connections: &str) -> Vec<String> {
    let mut cluster = Cluster::default();
    cluster.add_file(Path::new("workloads.yaml"), WORKLOADS);
    cluster.add_file(Path::new("policies.yaml"), POLICIES);
    find_mismatches(&cluster, &Expected::parse(connections))
}

/// Returns the files in `directory` and its subdirectories, sorted.
fn files_in(directory: &Path) -> Vec<PathBuf> {
    let entries =
        fs::read_dir(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
    let mut files = Vec::new();
    for path in entries.map(|it| it.unwrap().path()) {
        match path.is_dir() {
            true => files.extend(files_in(&path)),
            false => files.push(path),
        }
    }
    files.sort();
    files
}

fn mismatches_in(case: &Path) -> Vec<String> {
    let mut cluster = Cluster::default();
    for path in files_in(case) {
        let extension = path.extension().and_then(|it| it.to_str());
        if matches!(extension, Some("yaml" | "yml" | "json")) {
            cluster.add_file(&path, &fs::read_to_string(&path).unwrap());
        }
    }
    let expected = fs::read_to_string(case.join(EXPECTED_FILE)).unwrap();
    find_mismatches(&cluster, &Expected::parse(&expected))
}

#[test]
fn compiled_rules_allow_exactly_the_expected_connections_of_every_case() {
    let mut results = vec![("built-in".to_owned(), built_in_mismatches(CONNECTIONS))];
    if let Some(directory) = env::var_os("OVERLAY_POLICY_CASES").filter(|it| !it.is_empty()) {
        let files = files_in(Path::new(&directory));
        for expected in files.iter().filter(|it| it.ends_with(EXPECTED_FILE)) {
            let case = expected.parent().unwrap();
            println!("checking {}", case.display());
            results.push((case.display().to_string(), mismatches_in(case)));
        }
        assert!(
            results.len() > 1,
            "{} has no {EXPECTED_FILE}",
            directory.display()
        );
    }
    results.retain(|(_, mismatches)| !mismatches.is_empty());
    for (case, mismatches) in &results {
        println!("{case} has {} mismatches:", mismatches.len());
        for mismatch in mismatches.iter().take(MAX_PRINTED) {
            println!("  {mismatch}");
        }
    }
    assert!(results.is_empty(), "{} cases failed", results.len());
}

#[test]
fn wrong_expectations_are_detected() {
    for (old, new) in [
        ("7000-7010", "7000-7011"),
        ("7000-7010", "7001-7010"),
        ("UDP 53", "TCP 53"),
        ("10.127.255.255", "10.128.0.0"),
        (
            "default/web[Deployment] => default/db[StatefulSet] : TCP 5432\n",
            "",
        ),
        (
            "TCP 5432\n",
            "TCP 5432\ndefault/gone[Pod] => default/db[StatefulSet] : TCP 1\n",
        ),
    ] {
        assert!(
            !built_in_mismatches(&CONNECTIONS.replace(old, new)).is_empty(),
            "{old} -> {new}"
        );
    }
}
