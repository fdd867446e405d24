//! Tests that the current release works with the stored state, backups and configuration files of
//! earlier releases.
//!
//! Each `fixtures/release-*/state.tar.gz` contains the on-disk state of three agents, files that
//! the release's commands created, and the recorded output of those commands. Nodes 1 and 2 are
//! managers. Containers `a`, `b` and `c` are on nodes 1, 2 and 3.
//!
//! `state-etcd.tar.gz` has the same cluster with its store in etcd, a snapshot of etcd, and the
//! cluster key. Its node 1 had `transport = "udp"`, so the nodes have stored routes.

use std::{
    fs,
    net::{TcpListener, TcpStream},
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_tests::{
    cluster::{Agent, Cluster, SETTLE_TIMEOUT, spec_with_containers},
    crate_directory,
    etcd::{DEFAULT_PREFIX, Etcd, Version, arguments},
    lab::{command, eventually, traffic::wait_for_source},
};
use serde_json::{Value, json};

/// The releases that have fixtures. The files `fields.txt` and `names.txt` of each later release
/// list only what that release added.
const RELEASES: [&str; 6] = ["0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0", LATEST_RELEASE];
const LATEST_RELEASE: &str = "0.7.0";

/// The prefix of the containers' network namespace names when the fixtures were recorded.
const NETNS_PREFIX: &str = "r97ed-";

/// The directory of etcd's PEM files when the fixture was recorded. The path is part of the
/// encrypted state.
const ETCD_PEM_DIRECTORY: &str = "/run/overlay-fixture-etcd";

/// Runs `test` for all releases in parallel, because each run spends most of its time waiting for a
/// leader election.
fn for_each_release(test: impl Fn(&str) -> Result<()> + Sync) -> Result<()> {
    let test = &test;
    thread::scope(|scope| {
        let tests = RELEASES.map(|release| (release, scope.spawn(move || test(release))));
        tests.into_iter().try_for_each(|(release, test)| {
            let tested = test.join().expect("no panic");
            tested.with_context(|| format!("the state of release {release}"))
        })
    })
}

/// A cluster whose agents have not been started yet, with the unpacked fixture of one release.
struct StoredCluster {
    cluster: Cluster,
    files: PathBuf,
}

impl StoredCluster {
    fn unpack(release: &str, containers: &[&str]) -> Result<Self> {
        Self::unpack_archive(&fixture_path(release, "state.tar.gz"), containers)
    }

    fn unpack_archive(archive: &Path, containers: &[&str]) -> Result<Self> {
        // With pins, an agent would read the other nodes' endpoints from the maps and not from the disk.
        // The tests check that on one manager and on the worker.
        let spec = spec_with_containers(containers).without_spare_programs(&[1, 3]);
        let cluster = Cluster::new(spec)?;
        let files = cluster.lab.directory().join("stored");
        fs::create_dir(&files)?;
        command::capture(
            Command::new("tar")
                .arg("-xzf")
                .arg(archive)
                .arg("-C")
                .arg(&files),
            command::DEFAULT_TIMEOUT,
        )?;
        // Set the agents' clocks to one hour after the fixture was recorded. An agent rejects a
        // clock that is days ahead of its Raft log, and the certificates expire after 90 days.
        let mut stored = Self { cluster, files };
        let created_at: i64 = stored.read_text("expect/made")?.trim().parse()?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
        for agent in &mut stored.cluster.agents {
            agent.set_clock_offset(created_at + 3600 - i64::try_from(now)?);
        }
        Ok(stored)
    }

    fn read_text(&self, name: &str) -> Result<String> {
        let path = self.files.join(name);
        fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
    }

    /// Returns the JSON output that a command produced when the fixture was recorded.
    fn recorded_output(&self, name: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.read_text(&format!("expect/{name}.json"))?,
        )?)
    }

    /// Moves a node's recorded state and run directories into place.
    fn install_state(&self, node: u32) -> Result<()> {
        let agent = self.cluster.agent(node)?;
        let from = self.files.join(format!("n{node}"));
        fs::rename(from.join("state"), agent.state_dir())?;
        fs::rename(from.join("run"), agent.run_dir())?;
        for name in ["desired.json", "endpoints.json"] {
            self.rewrite_netns_names(&agent.run_dir().join(name))?;
        }
        Ok(())
    }

    /// Replaces the recorded network namespace names in a file with the names of this lab's
    /// containers.
    fn rewrite_netns_names(&self, path: &Path) -> Result<()> {
        let mut text = fs::read_to_string(path)?;
        for (name, container) in self.cluster.lab.all_containers() {
            let stored = format!("\"{NETNS_PREFIX}{name}\"");
            text = text.replace(&stored, &format!("\"{}\"", container.netns.name()));
        }
        ensure!(!text.contains(NETNS_PREFIX), "other names are in {text}");
        fs::write(path, text).with_context(|| format!("write {}", path.display()))
    }

    /// Starts the agents of `nodes` in parallel, because each agent waits several seconds for its
    /// known managers.
    fn start(&mut self, nodes: &[u32]) -> Result<()> {
        let agents = self.cluster.agents.iter_mut();
        let agents = agents.filter(|agent| nodes.contains(&agent.node));
        thread::scope(|scope| {
            let starts: Vec<_> = agents
                .map(|agent| scope.spawn(|| start_with_fake_clock(agent)))
                .collect();
            starts
                .into_iter()
                .try_for_each(|start| start.join().expect("no panic"))
        })
    }

    /// Waits until a command's output contains the recorded output `name`. Additional fields are
    /// allowed.
    fn wait_for_same_output(&self, name: &str, node: u32, arguments: &[&str]) -> Result<()> {
        let recorded = self.recorded_output(name)?;
        eventually(SETTLE_TIMEOUT, || {
            let now = self.cluster.json(node, arguments)?;
            ensure!(
                is_superset(&now, &recorded),
                "on node {node}, {arguments:?} prints {now:#}; recorded: {recorded:#}"
            );
            Ok(())
        })
    }

    /// Waits until every recorded address block is leased to its recorded node. A running agent may
    /// lease further blocks.
    fn wait_for_recorded_blocks(&self, node: u32) -> Result<()> {
        let recorded = leased_blocks(&self.recorded_output("blocks")?);
        ensure!(!recorded.is_empty(), "the fixture has no blocks");
        eventually(SETTLE_TIMEOUT, || {
            let arguments = ["network", "inspect", "green", "red", "blue"];
            let now = leased_blocks(&self.cluster.json(node, &arguments)?);
            let lost = Vec::from_iter(recorded.iter().filter(|it| !now.contains(it)));
            ensure!(
                lost.is_empty(),
                "node {node} lacks {lost:?}, and has {now:?}"
            );
            Ok(())
        })
    }

    /// Waits until `node` is a member of the recorded cluster and the managers have a quorum.
    fn wait_for_membership(&self, node: u32) -> Result<()> {
        let recorded = self.recorded_output("status")?;
        eventually(SETTLE_TIMEOUT, || {
            let status = self.cluster.status(node)?;
            ensure!(
                status["state"] == "member"
                    && status["cluster"] == recorded["cluster"]
                    && status["epoch"]["number"].as_u64() >= recorded["epoch"].as_u64()
                    && status["managers"]["quorum"] == true,
                "node {node} was in {recorded}, and now: {status}"
            );
            Ok(())
        })
        .with_context(|| self.cluster.diagnostics())
    }
}

fn start_with_fake_clock(agent: &mut Agent) -> Result<()> {
    agent.start()?;
    let maps = fs::read_to_string(format!("/proc/{}/maps", agent.pid()?))?;
    ensure!(
        maps.contains("libfaketime"),
        "the agent has the host's clock: install Debian's faketime"
    );
    Ok(())
}

fn fixture_path(release: &str, name: &str) -> PathBuf {
    crate_directory()
        .join(format!("fixtures/release-{release}"))
        .join(name)
}

/// Returns the lines of the fixture file `name` from all releases, without each file's title line.
fn fixture_lines(name: &str) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    for release in RELEASES {
        let text = fs::read_to_string(fixture_path(release, name))?;
        lines.extend(text.lines().skip(1).map(str::to_owned));
    }
    Ok(lines)
}

/// Returns whether `now` contains every value in `recorded`. Objects may have additional fields,
/// and arrays may be reordered.
fn is_superset(now: &Value, recorded: &Value) -> bool {
    match (now, recorded) {
        (Value::Object(now), Value::Object(recorded)) => recorded
            .iter()
            .all(|(name, recorded)| now.get(name).is_some_and(|now| is_superset(now, recorded))),
        (Value::Array(now), Value::Array(recorded)) => {
            now.len() == recorded.len()
                && recorded
                    .iter()
                    .all(|recorded| now.iter().any(|now| is_superset(now, recorded)))
        }
        _ => now == recorded,
    }
}

/// Returns the network, the node and the address block of each lease in `network inspect`'s output.
fn leased_blocks(networks: &Value) -> Vec<[Value; 3]> {
    let elements = |array: &Value| array.as_array().cloned().unwrap_or_default();
    let mut leases = Vec::new();
    for network in elements(networks) {
        for holder in elements(&network["blocks"]) {
            let lease = |block| [network["name"].clone(), holder["node"].clone(), block];
            leases.extend(elements(&holder["blocks"]).into_iter().map(lease));
        }
    }
    leases
}

/// Returns whether `response` has a field at `path`. A null or an empty array along the path counts
/// as a match, because its fields cannot be checked.
fn has_field(response: &Value, path: &[&str]) -> bool {
    match (response, path) {
        (_, []) | (Value::Null, _) => true,
        (Value::Array(all), ["[]", rest @ ..]) => {
            all.is_empty() || all.iter().any(|one| has_field(one, rest))
        }
        (_, [name, rest @ ..]) => response
            .get(name)
            .is_some_and(|field| has_field(field, rest)),
    }
}

#[test]
fn clusters_resume_from_state_of_earlier_releases() -> Result<()> {
    for_each_release(check_cluster_resumes)
}

fn check_cluster_resumes(release: &str) -> Result<()> {
    let mut stored = StoredCluster::unpack(release, &["a", "b", "c", "d"])?;
    for node in 1..=3 {
        stored.install_state(node)?;
    }
    stored.cluster.agent(1)?.enable_metrics()?;
    stored.start(&[1, 2, 3])?;
    for node in 1..=3 {
        stored.wait_for_membership(node)?;
    }
    stored.cluster.wait_for_voters(1, 2)?;
    stored.wait_for_same_output("nodes", 1, &["node", "ls"])?;
    stored.wait_for_recorded_blocks(2)?;
    for node in [1, 3] {
        stored.wait_for_same_output("networks", node, &["network", "ls"])?;
        stored.wait_for_same_output("endpoints", node, &["endpoint", "ls", "--all"])?;
    }
    stored.cluster.import_endpoints(1)?;
    for (from, to, network) in [("a", "b", "green"), ("a", "c", "green"), ("c", "a", "red")] {
        stored.cluster.wait_for_ping(from, to, network)?;
    }
    check_policy_and_tokens(&stored)?;

    stored.start(&[4])?;
    let token = stored.read_text("files/worker.token")?;
    stored.cluster.join_with_token(4, 2, &token)?;
    stored.cluster.attach("d", "green", &[])?;
    stored.cluster.wait_for_ping("d", "a", "green")?;
    let address = stored.cluster.lab.ip("d", "green")?.to_string();
    let taken = stored.read_text("expect/endpoints.json")?;
    ensure!(
        !taken.contains(&format!("\"{address}\"")),
        "{address} belongs to a stored endpoint"
    );

    let epoch = stored.cluster.epoch(1)? + 1;
    let cluster = &mut stored.cluster;
    cluster.overlay(2, &["keys", "policy", "--grace", "1s"])?;
    cluster.overlay(2, &["keys", "rotate", "--wait"])?;
    for node in 1..=4 {
        eventually(SETTLE_TIMEOUT, || {
            cluster.check_stable_epoch(node, epoch..=epoch)
        })?;
    }
    cluster.create_connected_network("later", &[], &["c", "d"])?;
    // Release 0.2 had no address reservations.
    if release != RELEASES[0] {
        let reserved = cluster.json(1, &["address", "ls"])?;
        let recorded =
            json!([{ "network": "green", "address": "10.7.4.77", "owner": "the database" }]);
        ensure!(
            is_superset(&reserved, &recorded),
            "{reserved} was {recorded}"
        );
    }
    if !RELEASES[..2].contains(&release) {
        check_rows_services_and_gateways(&stored, release)?;
    }
    if !RELEASES[..3].contains(&release) {
        check_network_policies_and_floating_addresses(&stored)?;
    }
    // Only a cluster that release 0.6 or later created enforces policies on the host paths.
    let host_paths = stored
        .cluster
        .json(1, &["policy", "mode", "--host-paths"])?;
    ensure!(
        (host_paths["mode"] == "enforce") != RELEASES[..4].contains(&release),
        "{host_paths}"
    );
    if !RELEASES[..5].contains(&release) {
        check_network_edits_and_attached_host(&stored.cluster)?;
    }
    if release != LATEST_RELEASE {
        return Ok(());
    }
    for (command, file) in [
        (&["apply"][..], "cluster.yaml"),
        (&["policy", "apply"], "policy.yaml"),
    ] {
        let file = fixture_path("0.5.0", file).display().to_string();
        stored
            .cluster
            .overlay(1, &[command, &["--dry-run", "--file", &file]].concat())?;
    }
    let cluster = &stored.cluster;
    // Retry, because the path metrics appear only after the first probe.
    eventually(SETTLE_TIMEOUT, || check_names_exist(cluster))?;
    // Check the fields last, when the agent has events to list.
    check_fields_exist(cluster)
}

/// Checks the stored state that release 0.4 introduced: network descriptions, services and
/// gateways.
fn check_rows_services_and_gateways(stored: &StoredCluster, release: &str) -> Result<()> {
    let (cluster, lab) = (&stored.cluster, &stored.cluster.lab);
    let open = cluster.json(2, &["network", "inspect", "open"])?;
    ensure!(open[0]["description"] == "with gateways", "{open}");
    let (a, b, host) = (lab.netns("a")?, lab.netns("b")?, &lab.node(1)?.netns);
    // Port 80 of the service `web` is forwarded to port 8080 of container a, which is ready only
    // while it listens. It did not listen during the recording, but release 0.4 did not check that.
    let listen = || anyhow::Ok(a.enter(|| TcpListener::bind("[::]:8080"))??);
    let backend = (release == "0.4.0").then(listen);
    stored.wait_for_same_output("services", 1, &["service", "ls"])?;
    let _backend = backend.unwrap_or_else(listen)?;
    let service = "10.7.7.128:80".parse()?;
    eventually(SETTLE_TIMEOUT, || {
        Ok(b.enter(|| TcpStream::connect_timeout(&service, Duration::from_secs(1)))??)
    })
    .context("connect to the stored service")?;
    // Check the gateway, the published port and the subnet that container `a` owns.
    wait_for_source(host, "10.8.0.16:80", b, "10.8.0.254")?;
    wait_for_source(host, "192.0.2.2:8080", b, "192.0.2.1")?;
    a.ip("address add 10.20.0.5 dev lo")?;
    wait_for_source(b, "10.20.0.5:80", a, "10.8.0.16")
}

/// Checks the stored state that release 0.5 introduced.
fn check_network_policies_and_floating_addresses(stored: &StoredCluster) -> Result<()> {
    stored.wait_for_same_output("policies", 1, &["policy", "ls"])?;
    stored.wait_for_same_output("modes", 1, &["policy", "mode"])?;
    stored.wait_for_same_output("floating", 1, &["floating", "ls"])?;
    // The policy isolates container c, and leaves its own connections alone.
    let lab = &stored.cluster.lab;
    stored.cluster.wait_for_ping("c", "a", "red")?;
    let _server = lab.netns("c")?.enter(|| TcpListener::bind("[::]:80"))??;
    let denied = (lab.ip("c", "red")?, 80).into();
    let connect = || TcpStream::connect_timeout(&denied, Duration::from_millis(500));
    ensure!(
        lab.netns("a")?.enter(connect)?.is_err(),
        "the stored policy is not enforced"
    );
    Ok(())
}

/// Checks the stored state that release 0.7 introduced.
fn check_network_edits_and_attached_host(cluster: &Cluster) -> Result<()> {
    let red = &cluster.json(2, &["network", "inspect", "red"])?[0];
    let edited = json!({ "mtu": 1280, "labels": { "stage": "edited" } });
    ensure!(is_superset(red, &edited), "{red}");
    let egress = cluster.agent(2)?.get("/v1/egress-default")?;
    ensure!(egress.contains("true"), "{egress}");
    let (host, a) = (&cluster.lab.node(3)?.netns, cluster.lab.netns("a")?);
    wait_for_source(host, "10.8.0.2:80", a, "10.8.0.99")
}

#[test]
fn cluster_resumes_from_an_earlier_store_in_etcd() -> Result<()> {
    let archive = fixture_path("0.5.0", "state-etcd.tar.gz");
    let mut stored = StoredCluster::unpack_archive(&archive, &["a", "b", "c"])?;
    let mut etcd = Etcd::up(&stored.cluster.lab, Version::V3_5, 1)?;
    // All test runs on this machine share the path.
    let lock = fs::File::create(format!("{ETCD_PEM_DIRECTORY}.lock"))?;
    lock.lock()?;
    let _absent = fs::remove_file(ETCD_PEM_DIRECTORY);
    symlink(etcd.client.ca.with_file_name(""), ETCD_PEM_DIRECTORY)?;
    let result = check_store_in_etcd(&mut stored, &mut etcd);
    fs::remove_file(ETCD_PEM_DIRECTORY)?;
    result.with_context(|| stored.cluster.diagnostics())
}

fn check_store_in_etcd(stored: &mut StoredCluster, etcd: &mut Etcd) -> Result<()> {
    let snapshot = stored.files.join("files/etcd.snapshot");
    etcd.restore_snapshot(&snapshot)?;
    stored.install_state(3)?;
    stored.start(&[3])?;
    // Node 1 is down, so this route can come only from the disk.
    let route = eventually(SETTLE_TIMEOUT, || stored.cluster.route(3, 1))?;
    ensure!(json!(route.transport) == "udp", "{route:?}");

    stored.install_state(1)?;
    stored.start(&[1])?;
    stored.wait_for_membership(1)?;
    stored.wait_for_same_output("nodes", 1, &["node", "ls"])?;
    stored.wait_for_same_output("networks", 1, &["network", "ls"])?;
    eventually(SETTLE_TIMEOUT, || {
        stored.cluster.import_endpoints(1)?;
        stored.cluster.lab.ip("c", "red")
    })?;
    check_network_policies_and_floating_addresses(stored)?;
    let before = etcd.get("/overlay/.head")?;
    stored
        .cluster
        .create_connected_network("later", &[], &["a", "c"])?;
    ensure!(etcd.get("/overlay/.head")? != before, "etcd is unchanged");

    // The snapshot and the cluster key also serve as a backup.
    etcd.restore_snapshot(&snapshot)?;
    let key = stored.files.join("files/cluster.key").display().to_string();
    let restore = ["restore", "--yes", "--key-file", &key, "--store"];
    let location = etcd.location(DEFAULT_PREFIX);
    stored.cluster.overlay(1, &arguments(&restore, &location))?;
    stored.wait_for_same_output("networks", 1, &["network", "ls"])
}

fn check_policy_and_tokens(stored: &StoredCluster) -> Result<()> {
    let (recorded, now) = (
        stored.recorded_output("keys")?,
        stored.cluster.json(1, &["keys", "status"])?,
    );
    let interval = &now["cluster"]["interval_seconds"];
    ensure!(
        *interval == recorded["cluster"]["interval_seconds"],
        "{now}"
    );
    // Changing one policy setting prints the whole policy, which reveals the other stored settings.
    let policy = ["keys", "policy", "--interval", "7d"];
    let policy = stored.cluster.overlay(1, &policy)?;
    ensure!(
        policy.contains("up to 1m ") && policy.contains("at least 30s."),
        "{policy}"
    );
    for role in ["worker", "manager"] {
        let recorded = stored.read_text(&format!("files/{role}.token"))?;
        let now = stored.cluster.token(1, role)?;
        ensure!(now == recorded.trim(), "{role}: {now}, and not {recorded}");
    }
    Ok(())
}

/// Checks that a manager still has every file, BPF pin and metric listed in `names.txt`.
fn check_names_exist(cluster: &Cluster) -> Result<()> {
    let agent = cluster.agent(1)?;
    let metrics = cluster.scrape(1)?;
    for name in fixture_lines("names.txt")? {
        let path = match name.split_once('/') {
            Some(("metrics", metric)) => {
                let is_there = metrics.contains(&format!("# TYPE {metric}\n"));
                ensure!(is_there, "{metric} is missing: {metrics}");
                continue;
            }
            Some(("state", rest)) => agent.state_dir().join(rest),
            Some(("run", rest)) => agent.run_dir().join(rest),
            Some(("pins", rest)) => cluster.lab.node(1)?.pins().join(rest),
            _ => bail!("{name} is in no known directory"),
        };
        ensure!(path.exists(), "{name} is missing");
    }
    Ok(())
}

/// Checks that CLI commands and API responses still have every field listed in `fields.txt`.
fn check_fields_exist(cluster: &Cluster) -> Result<()> {
    let mut responses = Vec::new();
    for line in fixture_lines("fields.txt")? {
        if let Some(field) = line.strip_prefix("    ") {
            let path: Vec<&str> = field.split('.').collect();
            for (request, response) in &responses {
                ensure!(
                    has_field(response, &path),
                    "`{request}` has no {field}: {response:#}"
                );
            }
        } else if line.is_empty() {
            responses.clear();
        } else {
            let words: Vec<&str> = line.split(' ').skip(1).collect();
            let response = if line.starts_with("GET ") {
                cluster.agent(1)?.get(words[0])?
            } else {
                cluster.overlay_allowing_problems(1, &words)?
            };
            // Parse only the first JSON value, because events are printed as one value each.
            let first = serde_json::Deserializer::from_str(&response)
                .into_iter()
                .next();
            let first: Value = first.with_context(|| format!("no response to `{line}`"))??;
            responses.push((line, first));
        }
    }
    Ok(())
}

#[test]
fn backups_of_earlier_releases_are_restored() -> Result<()> {
    for_each_release(check_backup_restores)
}

fn check_backup_restores(release: &str) -> Result<()> {
    let mut stored = StoredCluster::unpack(release, &["a"])?;
    fs::remove_dir_all(stored.files.join("n1/state/cluster/manager"))?;
    fs::rename(
        stored.files.join("n1/state"),
        stored.cluster.agent(1)?.state_dir(),
    )?;
    stored.start(&[1])?;
    let file = |name: &str| stored.files.join("files").join(name).display().to_string();
    stored.cluster.overlay(
        1,
        &[
            "restore",
            "--yes",
            "--key-file",
            &file("backup.key"),
            &file("backup.ovl"),
        ],
    )?;
    stored.wait_for_membership(1)?;
    stored.wait_for_same_output("networks", 1, &["network", "ls"])
}

#[test]
fn config_files_of_earlier_releases_are_accepted() -> Result<()> {
    let first = RELEASES[0];
    let stored = StoredCluster::unpack(first, &["a"])?;
    let agent = stored.cluster.agent(1)?;
    for release in RELEASES {
        let mut check = Command::new(agent.release().with_file_name("overlay-agent"));
        check.args(["check-config", "--config"]);
        check.arg(fixture_path(release, "agent.toml"));
        command::capture(&mut check, command::DEFAULT_TIMEOUT)?;
    }
    // Copy the data-plane file next to the key file that it references.
    let file = stored.files.join("files/node.toml");
    fs::copy(fixture_path(first, "node.toml"), &file)?;
    stored.rewrite_netns_names(&file)?;
    let steps = stored.cluster.overlay_allowing_problems(
        1,
        &[
            "dataplane",
            "apply",
            "--dry-run",
            &file.display().to_string(),
        ],
    )?;
    ensure!(steps.contains("addresses[4097 10.2.0.1]"), "{steps}");
    Ok(())
}
