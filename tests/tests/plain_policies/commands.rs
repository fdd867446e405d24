//! Checks the subcommands of `overlay policy` by their effect on traffic.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{cluster::SETTLE_TIMEOUT, lab::eventually};
use serde_json::Value;

use super::{
    fixture::{DB, DB6, ONLY_WEB, PolicyFixture, apply, manifest},
    probes,
};

/// Writes `yaml` to a file in the lab's directory, and returns the file's path.
fn save(fixture: &PolicyFixture, name: &str, yaml: &str) -> Result<String> {
    let path = fixture.cluster.lab.directory().join(name);
    fs::write(&path, yaml)?;
    Ok(path.display().to_string())
}

/// Applies and removes a policy with 10,000 ranges and 30 ports. Its last ranges are `far-web`'s.
pub fn check_large_policy(fixture: &PolicyFixture) -> Result<()> {
    let unused = (1..5000).flat_map(|n| {
        let ipv4 = format!("198.18.{}.{}/32", n / 100, n % 100 * 2);
        [ipv4, format!("2001:db8:{n:x}::/48")]
    });
    let mut spec = "\n  podSelector: {matchLabels: {app: db}}\n  ingress:\n  - from:".to_owned();
    for cidr in unused.chain(["10.0.9.11/32", "fd00:9::11/128"].map(String::from)) {
        spec += &format!("\n    - ipBlock: {{cidr: '{cidr}'}}");
    }
    spec += "\n    ports:";
    for n in 0..30 {
        spec += &format!("\n    - port: {}", 8080 + 2 * n);
    }
    let (web, guest) = (fixture.netns("far-web")?, fixture.netns("far-guest")?);
    let probes = [
        (web, DB, true),
        (web, DB6, true),
        (web, "10.0.9.20:9", false),
        (guest, DB, false),
        (guest, DB6, false),
    ];
    let path = save(fixture, "large.yaml", &manifest("large", &spec))?;
    fixture.run(&format!("policy apply -f {path}"))?;
    probes::wait_for(&probes)?;
    let text = fixture.run("policy explain far-web db 8080 --network=blue")?;
    ensure!(
        text.starts_with("allowed") && text.contains("9968 more"),
        "{text}"
    );
    fixture.run("policy rm large")?;
    probes::wait_until_open(&probes)
}

/// Leaves [`ONLY_WEB`] in force as the policy `db`.
pub fn check_apply(fixture: &PolicyFixture) -> Result<()> {
    let probes = fixture.only_web_probes()?;
    probes::wait_until_open(&probes)?;
    let list = || -> Result<Value> { Ok(serde_json::from_str(&fixture.run("policy ls --json")?)?) };
    let (empty, valid) = (list()?, manifest("db", ONLY_WEB));
    let path = save(fixture, "db.yaml", &valid)?;
    fixture.run(&format!("policy apply --dry-run -f {path}"))?;
    ensure!(list()? == empty, "a dry run stored {}", list()?);
    fixture.run(&format!("policy apply -f {path}"))?;
    probes::wait_for(&probes)?;
    let (listed, stored) = (list()?, fixture.run("policy inspect db")?);
    ensure!(listed != empty && stored.contains("60999"), "{stored}");

    let output = fixture.run(&format!("policy apply -f {path}"))?;
    ensure!(output.contains("unchanged"), "{output}");

    // The valid first document would open `db` to everyone.
    let open = manifest("db", "\n  podSelector: {}\n  ingress: [{}]");
    let invalid = manifest("other", &ONLY_WEB.replace("8080", "80800"));
    let yaml = format!("{open}---\n{invalid}");
    let line = 1 + (yaml.lines().position(|it| it.contains("80800"))).context("no such line")?;
    let path = save(fixture, "invalid.yaml", &yaml)?;
    let (_, error) = (fixture.cluster).expect_failure(1, &["policy", "apply", "-f", &path])?;
    let has_line = [format!("line {line}"), format!("{path}:{line}")];
    ensure!(
        error.contains(&path) && has_line.iter().any(|it| error.contains(it)),
        "{error}"
    );
    let (_, error) = (fixture.cluster).expect_failure(1, &["policy", "rm", "missing"])?;
    ensure!(error.contains("missing"), "{error}");
    ensure!(
        list()? == listed && fixture.run("policy inspect default/db")? == stored,
        "the policies changed: {}",
        list()?
    );
    probes::check(&probes)
}

/// Compares `explain` on both nodes with the results that [`check_apply`] has observed.
pub fn check_explain(fixture: &PolicyFixture) -> Result<()> {
    for (node, source, port, is_allowed) in [
        (1, "web", "8080/tcp", true),
        (2, "far-web", "8/udp", true),
        (1, "far-web", "8080/udp", false),
        (2, "far-guest", "8080", false),
    ] {
        let arguments = ["policy", "explain", source, "db", port, "--network=blue"];
        let text = fixture.cluster.overlay(node, &arguments)?;
        let verdict = if is_allowed { "allowed" } else { "denied" };
        ensure!(
            text.starts_with(verdict) && text.contains("default/db"),
            "{arguments:?}: {text}"
        );
        let json = [&arguments[..], &["--json"]].concat();
        let json: Value = serde_json::from_str(&fixture.cluster.overlay(node, &json)?)?;
        ensure!(json["allowed"] == is_allowed, "{arguments:?}: {json}");
    }
    Ok(())
}

/// Switches between the modes. `plain_policy_denials` checks what audit mode reports.
pub fn check_audit_mode(fixture: &PolicyFixture) -> Result<()> {
    let probes = fixture.only_web_probes()?;
    fixture.run("policy mode audit --network blue")?;
    probes::wait_until_open(&probes)?;
    // A namespace's mode takes precedence over the network's.
    fixture.run("policy mode enforce --namespace default")?;
    probes::wait_for(&probes)?;
    fixture.run("policy mode --unset --namespace default")?;
    probes::wait_until_open(&probes)?;
    fixture.run("policy mode --unset --network blue")?;
    probes::wait_for(&probes)
}

/// Attaches two containers to a second network. The policy `db` applies to both networks at first.
pub fn check_network_scope(fixture: &mut PolicyFixture) -> Result<()> {
    let cluster = &mut fixture.cluster;
    cluster.create_network("red", &["--subnet=10.0.8.0/24"])?;
    cluster.attach("db", "red", &["--label=app=db", "--ip=10.0.8.20"])?;
    cluster.attach("far-guest", "red", &["--label=app=guest"])?;
    cluster.attach("far-web", "red", &["--label=app=web"])?;
    let (web, guest) = (fixture.netns("far-web")?, fixture.netns("far-guest")?);
    let wait_for = |in_blue: bool, in_red: bool| {
        let red = "10.0.8.20:8080";
        probes::wait_for(&[
            (web, DB, true),
            (web, red, true),
            (guest, DB, in_blue),
            (guest, red, in_red),
        ])
    };
    wait_for(false, false)?;
    fixture.run("policy rm db")?;
    wait_for(true, true)?;
    let yaml = manifest("db", ONLY_WEB);
    apply(&fixture.cluster, 1, &yaml, &["--network=red"])?;
    wait_for(true, false)?;
    fixture.run("policy rm db --network=red")?;
    wait_for(true, true)
}

/// Removes the network of [`check_network_scope`] while it has a policy, and creates it again.
pub fn check_recreated_network(fixture: &mut PolicyFixture) -> Result<()> {
    const RED_DB: &str = "10.0.7.20:8080";
    let yaml = format!(
        "{}---\n{}",
        manifest("db", ONLY_WEB),
        manifest("unwanted", ONLY_WEB)
    );
    apply(&fixture.cluster, 1, &yaml, &["--network=red"])?;
    for (node, name) in [(2, "db"), (1, "far-guest"), (1, "far-web")] {
        (fixture.cluster).overlay(node, &["endpoint", "detach", "red", name])?;
    }
    eventually(SETTLE_TIMEOUT, || fixture.run("network rm --yes red"))?;
    fixture.run("policy rm unwanted --network=red")?;
    let listed = fixture.run("policy ls")?;
    ensure!(
        listed.contains("red (removed)") && !listed.contains("unwanted"),
        "{listed}"
    );
    let inspected: Value = serde_json::from_str(&fixture.run("policy inspect db --network=red")?)?;
    ensure!(inspected[0]["retained"] == true, "{inspected:#}");

    let cluster = &mut fixture.cluster;
    cluster.create_network("red", &["--subnet=10.0.7.0/24"])?;
    // Node 2 must not take the removed network for the new one.
    eventually(SETTLE_TIMEOUT, || {
        let networks = cluster.agent(2)?.get_ok("/v1/networks")?;
        ensure!(networks.contains("10.0.7.0/24"), "{networks}");
        Ok(())
    })?;
    cluster.attach("far-guest", "red", &["--label=app=guest"])?;
    cluster.attach("far-web", "red", &["--label=app=web"])?;
    cluster.attach("db", "red", &["--label=app=db", "--ip=10.0.7.20"])?;
    let (web, guest) = (fixture.netns("far-web")?, fixture.netns("far-guest")?);
    let probes = [(web, RED_DB, true), (guest, RED_DB, false)];
    probes::wait_for(&probes)?;
    fixture.run("policy rm db --network=red")?;
    probes::wait_until_open(&probes)
}
