//! Tests the commands from arguments to output, against a fake backend that serves fixed responses
//! on a real socket.

mod cluster_file;
mod policy;
mod reference;
mod store;

use std::{cell::RefCell, fs, io::Write, os::unix::fs::PermissionsExt as _, path::Path, rc::Rc};

use clap::Parser as _;
use overlay_api::{ApiError, Code, client::ApiClient};
use overlay_api_server::testing::{FakeBackend, TOKEN, TestApiServer, UNLOCK_KEY};

use super::{
    Arguments, CliError, Context, Outcome, Terminal, command, format_error_chain, run_agent_command,
};

#[derive(Debug, Clone, Default)]
struct SharedBuffer(Rc<RefCell<Vec<u8>>>);

impl Write for SharedBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.borrow_mut().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl SharedBuffer {
    fn text(&self) -> String {
        String::from_utf8(self.0.borrow().clone()).unwrap()
    }
}

/// The exit status and captured output of a command.
#[derive(Debug)]
struct CommandResult {
    /// The status with which the process would exit.
    status: u8,
    out: String,
    err: String,
}

/// The contents of standard input, and whether it simulates a pipe or a terminal.
enum TestInput {
    Piped(&'static str),
    Interactive(&'static str),
}

async fn run_at(socket: &Path, line: &str, stdin: TestInput) -> CommandResult {
    let (out, err) = (SharedBuffer::default(), SharedBuffer::default());
    let words = std::iter::once("overlay").chain(line.split_whitespace());
    let arguments = match Arguments::try_parse_from(words) {
        Ok(arguments) => arguments,
        Err(error) => {
            return CommandResult {
                status: u8::try_from(error.exit_code()).unwrap(),
                out: String::new(),
                err: error.to_string(),
            };
        }
    };
    let (input, interactive) = match stdin {
        TestInput::Piped(input) => (input, false),
        TestInput::Interactive(input) => (input, true),
    };
    let context = Context {
        client: ApiClient::new(socket),
        terminal: Terminal::scripted(out.clone(), err.clone(), input, interactive),
    };
    let (status, message) = match run_agent_command(context, arguments.command).await {
        Ok(Outcome::Success) => (0, String::new()),
        Ok(Outcome::Problem) => (1, String::new()),
        Err(CliError::Runtime(error)) => (1, format_error_chain(&error)),
        Err(CliError::Input(error)) => (2, format_error_chain(&error)),
    };
    CommandResult {
        status,
        out: out.text(),
        err: err.text() + &message,
    }
}

async fn run_with(running: &TestApiServer, line: &str, stdin: TestInput) -> CommandResult {
    run_at(&running.socket(), line, stdin).await
}

/// Runs a command non-interactively, asserts that it succeeds with an empty stderr, and returns its
/// stdout.
async fn run_ok(running: &TestApiServer, line: &str) -> String {
    let result = run_with(running, line, TestInput::Piped("")).await;
    assert_eq!((result.status, result.err.as_str()), (0, ""), "{line}");
    result.out
}

#[test]
fn cli_definition_passes_clap_debug_assertions() {
    command().debug_assert();
}

#[tokio::test]
async fn listings_match_docker_format() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    assert_eq!(
        run_ok(&running, "network ls").await,
        "\
VNI       NAME      DRIVER    SCOPE     ENCRYPTED   ATTACHABLE   SUBNETS
4097      my-net    overlay   cluster   true        false        10.0.9.0/24
4098      lab       overlay   cluster   false       true         10.0.9.0/24
"
    );
    assert_eq!(
        run_ok(&running, "node ls").await,
        "\
ID               NAME      STATUS    AVAILABILITY   MANAGER STATUS   ADDRESSES   VERSION
010101010101 *   n1        ready     active         leader           192.0.2.1   0.1.0
020202020202     n2        ready     active                          192.0.2.2   0.1.0
"
    );
    assert_eq!(
        run_ok(&running, "endpoint ls --all").await,
        "\
NAME      NETWORK   ADDRESSES   MAC                 NODE      NAMESPACE   STATE     PORTS     OWNS
web-1     my-net    10.0.9.2    02:42:0a:00:09:02   n1        ns-web-1    open
web-2     my-net    10.0.9.2    02:42:0a:00:09:02   n2        –           open
"
    );
    assert_eq!(
        run_ok(&running, "peers").await,
        "\
PEER      STATUS    ADDRESS     TRANSPORT   DEVICE    MTU       ENCRYPTION   EPOCH     SENT      RECEIVED   PATH      LATENCY    LOSS
n2        ready     192.0.2.2   udp (nat)   eth0      1500      4 SAs        12        12.3kB    67.9MB     open      0.412 ms   0%
n3        ready     192.0.2.3   esp         eth0      1500      4 SAs        12        12.3kB    67.9MB     open      0.412 ms   0%
"
    );
    let pinged = run_ok(&running, "ping -c 1 n2").await;
    assert!(
        pinged.starts_with("n2: plain: response in 0.412 ms, packets of 1450 bytes get through\n"),
        "{pinged}"
    );
    assert_eq!(run_ok(&running, "network ls -q").await, "my-net\nlab\n");
    assert_eq!(run_ok(&running, "node ls -q -f role=worker").await, "n2\n");
    assert_eq!(
        run_ok(&running, "network ls -q --filter encrypted=true").await,
        "my-net\n"
    );
    assert_eq!(run_ok(&running, "node ls -q -f label=zone=a").await, "n1\n");
    assert_eq!(
        run_ok(&running, "node ls -q -f name=n1 -f name=n2").await,
        "n1\nn2\n"
    );
}

#[test]
fn every_help_shows_the_directory_options_under_their_own_heading() {
    fn check(command: &clap::Command) {
        let help = command.clone().render_long_help().to_string();
        let (before, after) = help.split_once("\nDirectory options:\n").expect(&help);
        for option in ["--pin-dir", "--state-dir", "--run-dir", "--socket"] {
            assert!(
                after.contains(option) && !before.contains(option),
                "{option}: {help}"
            );
        }
        assert!(
            !after.contains("--verbose") && !after.contains("--help"),
            "{help}"
        );
        command
            .get_subcommands()
            .filter(|subcommand| subcommand.get_name() != "help")
            .for_each(check);
    }
    let mut root = command();
    root.build();
    check(&root);
}

#[tokio::test]
async fn list_commands_accept_host_and_container_as_filter_keys() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    for (line, expected) in [
        ("endpoint ls -aq -f host=n2", "web-2\n"),
        ("endpoint ls -aq -f container=web-1", "web-1\n"),
        ("endpoint ls -aq -f host=n1 -f node=n2", "web-1\nweb-2\n"),
        ("endpoint ls -aq -f host=n2 -f container=web-1", ""),
        ("node ls -q -f host=n2", "n2\n"),
        ("peers -q -f host=n3", "n3\n"),
    ] {
        assert_eq!(run_ok(&running, line).await, expected, "{line}");
    }
    let result = run_with(&running, "endpoint ls -f pod=a", TestInput::Piped("")).await;
    assert_eq!(result.status, 2);
    assert_eq!(
        result.err,
        "unknown filter `pod`: use one of name (or container), node (or host), network, label"
    );
}

#[tokio::test]
async fn every_listing_supports_json() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    for (line, pointer, expected) in [
        ("network ls --format json", "/0/name", "my-net"),
        (
            "network ls --format json",
            "/0/created",
            "2023-11-14T22:13:20Z",
        ),
        (
            "network inspect my-net",
            "/0/endpoints/0/netns/name",
            "ns-web-1",
        ),
        (
            "network inspect my-net",
            "/0/blocks/0/blocks/0",
            "10.0.9.0/28",
        ),
        ("node ls --format json", "/1/role", "worker"),
        ("node inspect", "/0/labels/zone", "a"),
        ("endpoint ls --format json", "/0/mac", "02:42:0a:00:09:02"),
        ("endpoint inspect my-net web-1", "/0/interface", "eth0"),
        ("peers --format json", "/0/vtep", "192.0.2.2"),
        ("peers --format json", "/0/route/address", "192.0.2.2:7790"),
        ("peers --format json", "/0/route/transport", "udp"),
        ("ping -c 1 n2 --format json", "/route/reason", "nat"),
        ("ping --all --format json", "/0/route/reason", "nat"),
        (
            "status --format json",
            "/encryption/plain_networks/0",
            "lab",
        ),
        ("keys status --format json", "/cluster/phase", "stable"),
        ("token show worker --format json", "/token", TOKEN),
    ] {
        let out = run_ok(&running, line).await;
        let value: serde_json::Value = serde_json::from_str(&out).unwrap();
        let found = value.pointer(pointer).and_then(|value| value.as_str());
        assert_eq!(found, Some(expected), "{line}: {out}");
    }
}

#[tokio::test]
async fn status_reports_encryption_and_problems() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let out = run_ok(&running, "status").await;
    assert_eq!(
        out,
        format!(
            "\
Cluster:     {}
Node:        n1 (manager, index 1, active)
Encryption:  2 encrypted networks, all 2 peers are open; configured as NOT ENCRYPTED: lab
Epoch:       12, stable, 2 hours old; next rotation in less than a second
Managers:    3 of 3 reachable, leader n1
Nodes:       25 of 25 ready
Endpoints:   12 on this node, 300 on other nodes
VXLAN:       UDP 4789, shared with device flannel.1 (VNI 1)
Agent:       version 0.1.0

DROPPED   WHERE     PACKETS   BYTES     MEANING
NoSa      egress    7         9.8kB     the peer has no live outbound SA
",
            "c1".repeat(16)
        )
    );
    let fake = FakeBackend::degraded();
    let running = TestApiServer::start(fake).await;
    let result = run_with(&running, "status", TestInput::Piped("")).await;
    assert_eq!(result.status, 1);
    for part in [
        "only 1 of 2 peers are open; encrypted traffic to the other peers is dropped",
        "1 of 3 reachable, no leader; NO QUORUM: traffic continues",
        "23 of 25 ready, 2 down",
        "closed: n3: it has published no key for epoch 12",
        "alarm: node 3 published two keys\n  remedy: stop one of the two\n",
    ] {
        assert!(result.out.contains(part), "{part}: {}", result.out);
    }
    let result = run_with(&running, "peers", TestInput::Piped("")).await;
    assert_eq!(result.status, 1);
    for part in [
        "n3 is closed",
        "no path to n3 (the peer responds at none of its addresses)",
        "n3 answers on TCP 7790 but not on UDP 7790: open it in both directions",
    ] {
        assert!(result.err.contains(part), "{part}: {}", result.err);
    }
    assert!(result.out.contains("none (no_path)"), "{}", result.out);
    assert!(result.out.contains("plain blocked"), "{}", result.out);
    assert!(result.err.contains("no response from n3"), "{}", result.err);
    let result = run_with(&running, "ping --count 1 n2", TestInput::Piped("")).await;
    assert_eq!(result.status, 1);
    assert_eq!(
        result.out,
        "\
n2: plain: no response
--- n2 ---
route: 192.0.2.2 (NAT translates an address on the path)
plain: 1 sent, 0 received, 100% lost
n2 does not hear this node on UDP 4789
  remedy: open it
"
    );
    let result = run_with(&running, "endpoint ls", TestInput::Piped("")).await;
    assert_eq!(result.status, 1);
    assert!(result.err.contains("no SA with n3 yet"), "{}", result.err);
}

#[tokio::test]
async fn init_with_a_swarm_shows_its_key_and_waits_for_the_nodes() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let result = run_with(&running, "init --swarm --autolock", TestInput::Piped("")).await;
    for part in [
        "follows the swarm",
        "overlay unlock",
        "Members: n1\n",
        "Outside the swarm: db\n",
    ] {
        assert!(result.out.contains(part), "{part}: {result:?}");
    }
    assert!(!result.out.contains("Not ready") && !result.out.contains("OVL1-"));
    run_ok(&running, "leave --swarm").await;
    assert_eq!(
        running.fake.calls().last().unwrap(),
        "unfollow_orchestrator"
    );
}

#[tokio::test]
async fn init_prints_join_instructions() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let out = run_ok(
        &running,
        "init --advertise 192.0.2.1,2001:db8::1 --autolock --label zone=a --key-rotation-interval 6h \
         --default-subnet-pool 10.20.0.0/16,size=26",
    )
    .await;
    assert_eq!(
        out,
        format!(
            "\
Cluster {} initialised: current node n1 ({}) is now a manager.

To add a worker to this cluster, run the following command on the new node and provide the token
on standard input:

    overlay join --token-file - 192.0.2.1:7790

    {TOKEN}

To add a manager, run `overlay token show manager` and follow the instructions.

To unlock this manager after it restarts, run `overlay unlock` and provide the following key:

    {UNLOCK_KEY}

Store this key in a password manager. Without it, you cannot unlock this manager.
",
            "c1".repeat(16),
            "0a".repeat(16)
        )
    );
    let calls = running.fake.calls().join("\n");
    for part in [
        "advertise: [192.0.2.1, 2001:db8::1]",
        "key_rotation_interval_seconds: Some(21600)",
        "prefix: 26",
        "\"zone\": \"a\"",
    ] {
        assert!(calls.contains(part), "{part}: {calls}");
    }
}

/// Generates a well-formed worker join token.
fn valid_token() -> String {
    use overlay_cluster::identity::{Role, token::JoinToken, trust::RootDigest};
    use rand::SeedableRng as _;
    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    JoinToken::generate(Role::Worker, RootDigest::from_der(b"a root"), &mut rng)
        .to_text()
        .to_string()
}

#[tokio::test]
async fn join_reads_token_from_file_or_stdin() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let file = running.path().join("token");
    fs::write(&file, valid_token()).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    let line = format!(
        "join --token-file {} 192.0.2.1 [2001:db8::1]:80",
        file.display()
    );
    assert_eq!(
        run_ok(&running, &line).await,
        format!(
            "Node n1 ({}) joined cluster {} as a worker.\n",
            "0a".repeat(16),
            "c1".repeat(16)
        )
    );
    let calls = running.fake.calls().join("\n");
    assert!(
        calls.contains("managers: [192.0.2.1:7790, [2001:db8::1]:80]"),
        "{calls}"
    );
    assert!(calls.contains("SecretText(…)"), "{calls}");
    let stdin = TestInput::Piped("OVL1-W-something-secret\n");
    let result = run_with(&running, "join --token-file - 192.0.2.1", stdin).await;
    assert_eq!(result.status, 2);
    assert!(result.err.contains("token"), "{}", result.err);
    assert!(!result.err.contains("secret"), "{}", result.err);
    fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
    let result = run_with(&running, &line, TestInput::Piped("")).await;
    assert_eq!(result.status, 2);
    assert!(result.err.contains("chmod 600"), "{}", result.err);
    let result = run_with(&running, "join 192.0.2.1", TestInput::Piped("")).await;
    assert_eq!(result.status, 2);
    assert!(result.err.contains("--token-file"), "{}", result.err);
}

#[tokio::test]
async fn destructive_commands_prompt_or_require_yes() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let backup = running.path().join("backup");
    fs::write(&backup, "sealed").unwrap();
    let restore = format!("restore {} --key-file -", backup.display());
    for (line, expected_call, input) in [
        ("network rm my-net", "remove_network my-net", ""),
        ("network prune", "prune_networks", ""),
        ("node rm n2", "remove_node n2 false", ""),
        ("node rm --force n2", "remove_node n2 true", ""),
        ("leave", "leave", ""),
        (restore.as_str(), "restore", "key\n"),
    ] {
        let result = run_with(&running, line, TestInput::Piped(input)).await;
        assert_eq!(result.status, 2, "{line}");
        assert!(
            result.err.starts_with("confirmation required: "),
            "{}",
            result.err
        );
        assert!(result.err.contains("--yes"), "{}", result.err);
        let declined = if input.is_empty() { "n\n" } else { "key\nn\n" };
        let result = run_with(&running, line, TestInput::Interactive(declined)).await;
        assert_eq!(result.status, 1, "{line}");
        assert!(result.err.contains("[y/N]"), "{}", result.err);
        assert_eq!(running.fake.calls(), [""; 0], "{line}");
        let confirmed = if input.is_empty() { "y\n" } else { "key\ny\n" };
        let result = run_with(&running, line, TestInput::Interactive(confirmed)).await;
        assert_eq!(result.status, 0, "{line}: {}", result.err);
        let result = run_with(&running, &format!("{line} --yes"), TestInput::Piped(input)).await;
        assert_eq!(result.status, 0, "{line}");
        // The fake agent cannot query the hosts, which must not fail an eviction.
        match line.contains("--force") {
            true => assert!(result.err.starts_with("Cannot check which hosts"), "{line}"),
            false => assert_eq!(result.err, "", "{line}"),
        }
        let all = running.fake.take_calls();
        assert_eq!(all.len(), 2, "{all:?}");
        assert!(all[0].starts_with(expected_call), "{all:?}");
    }
}

#[tokio::test]
async fn every_listing_warns_of_outdated_state() {
    let running = TestApiServer::start(FakeBackend::stale()).await;
    for line in [
        "network ls",
        "network inspect my-net",
        "node ls --format json",
        "endpoint ls --all",
        "service ls",
        "policy ls",
        "peers",
        "keys status",
        "store show",
    ] {
        let result = run_with(&running, line, TestInput::Piped("")).await;
        let warning = "may be outdated, because there is no quorum";
        assert_eq!(result.err.matches(warning).count(), 1, "{line}: {result:?}");
        assert!(!result.out.is_empty() && !result.out.contains(warning));
    }
}

#[tokio::test]
async fn connect_and_disconnect_map_to_attach_and_detach() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let out = run_ok(&running, "network connect --ip 10.0.9.2 my-net web-1").await;
    assert_eq!(out, "web-1   10.0.9.2   02:42:0a:00:09:02\n");
    run_ok(
        &running,
        "endpoint attach my-net --netns web-1 --ip 10.0.9.2",
    )
    .await;
    let calls = running.fake.take_calls();
    assert_eq!(calls[0], calls[1]);
    run_ok(&running, "network disconnect my-net web-1").await;
    run_ok(&running, "network disconnect my-net ns-web-1").await;
    run_ok(&running, "network disconnect --force my-net other").await;
    let detached: Vec<_> = running
        .fake
        .take_calls()
        .into_iter()
        .filter(|calls| calls.starts_with("detach"))
        .collect();
    assert_eq!(detached, ["detach my-net web-1", "detach my-net web-1"]);
    let result = run_with(
        &running,
        "network disconnect my-net other",
        TestInput::Piped(""),
    )
    .await;
    assert_eq!(result.status, 1);
    assert!(result.err.contains("endpoint ls my-net"), "{}", result.err);
}

#[tokio::test]
async fn keys_rotate_with_wait_starts_after_the_running_rotation() {
    let error = ApiError::new(Code::Conflict, "a key rotation is in progress", "wait");
    let running = TestApiServer::start(FakeBackend::rotating(error)).await;
    let out = run_ok(&running, "keys rotate --wait").await;
    assert!(out.starts_with("Waiting for the key rotation"), "{out}");
    assert_eq!(out.matches("the old keys have been removed").count(), 2);
}

#[tokio::test]
async fn keys_rotate_with_wait_prints_each_rotation_phase() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    assert_eq!(
        run_ok(&running, "keys rotate --wait").await,
        "staging epoch 13: 3 of 3 live nodes ready\nactivated epoch 13: 3 of 3 live nodes \
         ready\nretiring the previous epoch: 2 nodes still hold its SAs for late packets\nEpoch \
         13 is active and the old keys have been removed.\n"
    );
    let out = run_ok(&running, "keys rotate").await;
    assert!(
        out.contains("Key rotation to epoch 13 has started"),
        "{out}"
    );
    assert_eq!(
        run_ok(&running, "keys policy --interval 6h --grace 30s").await,
        "Keys rotate every 6h. A rotation waits up to 1m for slow nodes, and keeps the old keys \
         for at least 30s.\n"
    );
    let calls = running.fake.calls();
    let request = calls.iter().find(|it| it.starts_with("set_key_policy"));
    let request = request.expect("the agent received the policy request");
    assert!(
        request.contains("interval_seconds: Some(21600)"),
        "{request}"
    );
    assert!(request.contains("deadline_seconds: None"), "{request}");
    assert!(request.contains("grace_seconds: Some(30)"), "{request}");
}

#[tokio::test]
async fn keys_status_lists_lagging_nodes_with_reasons() {
    let fake = FakeBackend::degraded();
    let running = TestApiServer::start(fake).await;
    let result = run_with(&running, "keys status", TestInput::Piped("")).await;
    assert_eq!(result.status, 1);
    assert_eq!(
        result.out,
        "\
Epoch:          12 (incarnation 0, 00112233aabbccdd)
Phase:          stable
Age:            2 hours
Next rotation:  in less than a second (2023-11-14T22:13:20Z), every 12h
Ready:          2 of 3 live nodes
  n3: has not fetched the secrets of the epoch (2 nodes are waiting for this node)

PEER      STATE     EPOCH     SLOT      LANES     AGE       BYTES     SEQUENCE
n2        open      12        3         4         2 hours   12.3MB    0.012%
n3        closed    –         –         –         –         –         –
n3 has published no key for the epoch
"
    );
}

#[tokio::test]
async fn token_and_lock_commands_print_their_secrets() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    assert_eq!(
        run_ok(&running, "token show worker -q").await,
        format!("{TOKEN}\n")
    );
    let out = run_ok(&running, "token rotate worker --expires 1h").await;
    assert!(out.starts_with("Rotated the worker token.\n\n"), "{out}");
    assert!(out.contains("The token expires in"), "{out}");
    assert_eq!(
        run_ok(&running, "unlock-key -q").await,
        format!("{UNLOCK_KEY}\n")
    );
    assert!(run_ok(&running, "autolock on").await.contains(UNLOCK_KEY));
    assert_eq!(
        run_ok(&running, "autolock off").await,
        "Autolock is off for this manager.\n"
    );
    assert_eq!(
        running.fake.take_calls(),
        [
            "token worker",
            "rotate_token worker RotateToken { expires_in_seconds: Some(3600) }",
            "unlock_key",
            "set_autolock true",
            "set_autolock false"
        ]
    );
}

#[tokio::test]
async fn backup_and_key_are_written_to_private_files() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let (out, key) = (running.path().join("state"), running.path().join("key"));
    let line = format!("backup --out {} --key-out {}", out.display(), key.display());
    run_ok(&running, &line).await;
    assert_eq!(fs::read(&out).unwrap(), [0, 1, 2, 255]);
    assert_eq!(fs::read_to_string(&key).unwrap(), format!("{UNLOCK_KEY}\n"));
    for file in [&out, &key] {
        let mode = fs::metadata(file).unwrap().permissions().mode();
        assert_eq!(mode & 0o7777, 0o600);
    }
    let result = run_with(&running, &line, TestInput::Piped("")).await;
    assert_eq!(result.status, 2);
    assert!(result.err.contains("not overwritten"), "{}", result.err);
    assert_eq!(running.fake.calls(), ["backup"]);
    let fake = FakeBackend::failing(ApiError::not_manager());
    let running = TestApiServer::start(fake).await;
    let (out, key) = (running.path().join("state"), running.path().join("key"));
    let line = format!("backup --out {} --key-out {}", out.display(), key.display());
    let result = run_with(&running, &line, TestInput::Piped("")).await;
    assert_eq!(result.status, 1);
    assert!(!out.exists() && !key.exists());
}

#[tokio::test]
async fn events_print_one_per_line() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    let result = run_with(&running, "events", TestInput::Piped("")).await;
    assert_eq!(
        result.out,
        "2023-11-14T22:13:20Z network create my-net (vni=4097)\n\
         2023-11-14T22:13:20Z keys stage 13 (vni=4097)\n"
    );
    assert_eq!(
        result.err,
        "overlay: skipped 1 event that arrived too fast or is no longer stored\n"
    );
    let result = run_with(
        &running,
        "events --filter type=keys --format json",
        TestInput::Piped(""),
    )
    .await;
    let event: serde_json::Value = serde_json::from_str(&result.out).unwrap();
    assert_eq!(event["sequence"], 9);
}

#[tokio::test]
async fn invalid_arguments_exit_2_without_calling_the_agent() {
    let running = TestApiServer::start(FakeBackend::default()).await;
    for (line, message) in [
        ("", "Usage"),
        ("fly", "fly"),
        ("init", "--advertise"),
        ("init --advertise 192.0.2", "write an address such as"),
        ("init --advertise 127.0.0.1", "loopback"),
        (
            "init --advertise 192.0.2.1,192.0.2.2",
            "two addresses of the same IP family",
        ),
        (
            "init --advertise 192.0.2.1 --name A_B",
            "not a valid node name",
        ),
        (
            "init --advertise 192.0.2.1 --key-rotation-interval 1m",
            "10 minutes",
        ),
        (
            "init --advertise 192.0.2.1 --default-subnet-pool 10.0.0.1/8",
            "10.0.0.1/8",
        ),
        ("init --advertise 192.0.2.1 --listen x", "ADDRESS:PORT"),
        ("network ls --filter size=big", "unknown filter `size`"),
        ("network ls --filter big", "KEY=VALUE"),
        ("network ls --format xml", "xml"),
        ("network ls -q --format json", "--quiet"),
        ("network create --opt secure x", "unknown option `secure`"),
        ("network connect --alias x my-net a", "--name"),
        ("network prune --filter until=soon --yes", "until"),
        ("endpoint attach my-net", "--netns"),
        ("endpoint attach my-net --netns a --pid 3", "--pid"),
        ("endpoint attach my-net --pid 0", "--pid"),
        ("endpoint attach my-net --pid 3", "--name"),
        ("endpoint attach my-net --netns a_b", "--name"),
        ("endpoint attach my-net --netns a --ip x", "IP address"),
        ("endpoint attach my-net --netns a --mac x", "02:42"),
        ("node update n2", "--label-add"),
        (
            "node update --label-add a=1 --label-rm a n2",
            "added and removed",
        ),
        ("token show king", "king"),
        ("keys policy --interval 8d", "7 days"),
        ("keys policy", "--interval"),
        ("autolock maybe", "maybe"),
        ("unlock --key-file /nonexistent", "/nonexistent"),
    ] {
        let result = run_with(&running, line, TestInput::Piped("")).await;
        assert_eq!(result.status, 2, "{line}: {result:?}");
        assert!(result.err.contains(message), "{line}: {}", result.err);
    }
    assert_eq!(running.fake.calls(), [""; 0]);
}

#[tokio::test]
async fn api_errors_are_printed_with_their_remedy() {
    for (code, status) in [
        (Code::Conflict, 1),
        (Code::NoQuorum, 1),
        (Code::BadRequest, 2),
    ] {
        let fake = FakeBackend::failing(ApiError::new(code, "it cannot be", "do something else"));
        let running = TestApiServer::start(fake).await;
        let result = run_with(&running, "network ls", TestInput::Piped("")).await;
        assert_eq!(result.status, status);
        assert_eq!(result.err, "it cannot be: do something else");
    }
    let fake = FakeBackend::failing(overlay_api_server::testing::network_not_found());
    let running = TestApiServer::start(fake).await;
    let forced = run_with(&running, "network rm -f -y x", TestInput::Piped("")).await;
    assert_eq!((forced.status, forced.out.as_str()), (0, ""));
    let result = run_with(&running, "network rm -y x", TestInput::Piped("")).await;
    assert_eq!(result.status, 1);
}

#[tokio::test]
async fn missing_agent_error_explains_how_to_start_it() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("agent.sock");
    let result = run_at(&socket, "status", TestInput::Piped("")).await;
    assert_eq!(result.status, 1);
    assert!(
        result.err.contains("the agent is not running"),
        "{}",
        result.err
    );
    assert!(
        result.err.contains("systemctl start overlay-agent"),
        "{}",
        result.err
    );
    assert!(
        result.err.contains(&socket.display().to_string()),
        "{}",
        result.err
    );
}
