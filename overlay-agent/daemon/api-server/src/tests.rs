//! Tests of the API server's routing, error responses, limits, shutdown and socket handling.

use std::{
    fs,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _},
    time::Duration,
};

use overlay_api::{
    ApiError, Code,
    calls::{CALLS, Taker},
    client::{ApiClient, ClientError},
    cluster::RotateToken,
    endpoint::EndpointQuery,
    event::EventQuery,
    keys::PolicyRequest,
    node::{NodeUpdate, RemoveQuery},
    path::fill,
};
use overlay_server_sockets::{
    caller::AccessPolicy,
    socket::{Socket, SocketError},
};
use serde_json::json;
use tokio::{
    net::{UnixListener, UnixStream},
    time::{Instant, timeout},
};

use super::{
    ApiLimits,
    testing::{
        FakeBackend, TOKEN, TestApiServer, calls_failing_with, calls_for, endpoint, network,
        network_not_found, send_raw,
    },
};

/// Valid request bodies for the API calls, shared with the random-input tests.
#[path = "../../../../tests/parsers/tests/random_input/api_seeds.rs"]
mod api_seeds;

fn owner_only_access() -> AccessPolicy {
    AccessPolicy {
        owner: rustix::process::geteuid().as_raw(),
        group: None,
    }
}

fn expect_api_error(error: ClientError) -> ApiError {
    match error {
        ClientError::Refused(error) => error,
        other => panic!("{other}"),
    }
}

#[tokio::test]
async fn each_call_is_routed_to_its_backend_method() {
    let server = TestApiServer::start(FakeBackend::default()).await;
    let client = server.client();
    client.status().await.unwrap();
    client.peers().await.unwrap();
    let networks = client.networks().await.unwrap();
    assert_eq!(networks[0], network("my-net", 4097, true));
    client.network("prune").await.unwrap();
    client.remove_network("a/b?c").await.unwrap();
    let query = EndpointQuery {
        network: Some("a&all=false".into()),
        all: true,
    };
    assert_eq!(client.endpoints(&query).await.unwrap().len(), 2);
    let found = client.endpoint("my-net", "web-1").await.unwrap();
    assert_eq!(found, endpoint("web-1", true));
    client.detach("my-net", "web-1").await.unwrap();
    client.node("self").await.unwrap();
    let update = NodeUpdate::default();
    client.update_node("n2", &update).await.unwrap();
    assert!(
        client
            .remove_node("n2", &RemoveQuery { force: true })
            .await
            .unwrap()
            .evicted
    );
    let role = overlay_cluster::identity::Role::Worker;
    assert_eq!(client.token(role).await.unwrap().token.expose(), TOKEN);
    let never = RotateToken::default();
    client.rotate_token(role, &never).await.unwrap();
    let hourly = PolicyRequest {
        interval_seconds: Some(3600),
        ..PolicyRequest::default()
    };
    let policy = client.set_key_policy(&hourly).await.unwrap();
    assert_eq!((policy.interval_seconds, policy.grace_seconds), (3600, 60));
    assert_eq!(
        server.fake.calls(),
        [
            "status",
            "peers",
            "networks",
            "network prune",
            "remove_network a/b?c",
            "endpoints EndpointQuery { network: Some(\"a&all=false\"), all: true }",
            "endpoint my-net web-1",
            "detach my-net web-1",
            "node self",
            "update_node n2 NodeUpdate { name: None, role: None, availability: None, labels_add: Labels({}), labels_remove: [], advertise: [] }",
            "remove_node n2 true",
            "token worker",
            "rotate_token worker RotateToken { expires_in_seconds: None }",
            "set_key_policy PolicyRequest { interval_seconds: Some(3600), deadline_seconds: None, grace_seconds: None }",
        ]
    );
    assert_eq!(client.version().await.unwrap().pid, std::process::id());
}

#[tokio::test]
async fn worker_rejects_all_manager_only_calls() {
    let server = TestApiServer::start(FakeBackend::worker()).await;
    let refused = calls_failing_with(&server.socket(), Code::NotManager).await;
    assert_eq!(refused, calls_for(&[Taker::Manager]));
}

#[tokio::test]
async fn backend_error_reaches_client_unchanged() {
    let fake = FakeBackend::failing(network_not_found());
    let server = TestApiServer::start(fake).await;
    let error = server.client().network("x").await.unwrap_err();
    assert!(!error.is_input());
    assert_eq!(expect_api_error(error), network_not_found());
    let response = send_raw(
        &server.socket(),
        b"GET /v1/networks/x HTTP/1.1\r\nHost: x\r\n\r\n",
    )
    .await;
    assert!(response.starts_with("HTTP/1.1 404 "), "{response}");
    assert!(
        response.ends_with(r#"{"code":"not_found","message":"no network x","remedy":"`overlay network ls` lists them"}"#),
        "{response}"
    );
}

#[tokio::test]
async fn invalid_requests_get_uniform_json_errors() {
    let server = TestApiServer::start(FakeBackend::default()).await;
    for (request, status, code) in [
        (
            "GET /v2/status HTTP/1.1\r\nHost: x\r\n\r\n",
            404,
            "not_found",
        ),
        ("GET / HTTP/1.1\r\nHost: x\r\n\r\n", 404, "not_found"),
        (
            "DELETE /v1/status HTTP/1.1\r\nHost: x\r\n\r\n",
            405,
            "method_not_allowed",
        ),
        (
            "GET /v1/cluster/tokens/king HTTP/1.1\r\nHost: x\r\n\r\n",
            400,
            "bad_request",
        ),
        (
            "GET /v1/endpoints?al=true HTTP/1.1\r\nHost: x\r\n\r\n",
            400,
            "bad_request",
        ),
        (
            "POST /v1/networks HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}",
            400,
            "bad_request",
        ),
        (
            "POST /v1/networks HTTP/1.1\r\nHost: x\r\nContent-Length: 9\r\n\r\n{\"name\":x",
            400,
            "bad_request",
        ),
        (
            "POST /v1/networks HTTP/1.1\r\nHost: x\r\nContent-Length: 999999999\r\n\r\n",
            413,
            "too_large",
        ),
    ] {
        let response = send_raw(&server.socket(), request.as_bytes()).await;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {status} ")),
            "{request}: {response}"
        );
        assert!(
            response.contains(&format!(r#""code":"{code}""#)),
            "{request}: {response}"
        );
    }
    assert_eq!(server.fake.calls(), [""; 0]);
}

/// Builds invalid request bodies by replacing one field at a time with a value of the wrong type.
/// Returns `(call, field, body)` tuples.
fn invalid_bodies() -> Vec<(&'static str, String, String)> {
    let mut invalid = Vec::new();
    for (call, body) in api_seeds::SEEDS {
        let body: serde_json::Value = serde_json::from_str(body).expect("a body");
        for field in body.as_object().expect("fields").keys() {
            for value in [json!({"no": {"such": "thing"}}), json!([[[]]])] {
                let mut changed = body.clone();
                changed[field] = value;
                invalid.push((call, field.clone(), changed.to_string()));
            }
        }
    }
    invalid
}

#[tokio::test]
async fn invalid_field_is_rejected_and_named_in_error() {
    let server = TestApiServer::start(FakeBackend::default()).await;
    for (name, field, body) in invalid_bodies() {
        let call = CALLS.iter().find(|call| call.name == name).expect(name);
        let request = format!(
            "{} {} HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{body}",
            call.method,
            fill(call.path, &["worker"]),
            body.len()
        );
        let response = send_raw(&server.socket(), request.as_bytes()).await;
        assert!(
            response.starts_with("HTTP/1.1 400 "),
            "{name} {body}: {response}"
        );
        assert!(
            response.contains(&format!("`{field}")),
            "{name} {body}: {response}"
        );
    }
    assert_eq!(server.fake.calls(), [""; 0]);
}

#[tokio::test]
async fn oversized_chunked_body_is_rejected() {
    let limits = ApiLimits {
        body_bytes: 1000,
        ..ApiLimits::default()
    };
    let server = TestApiServer::with_limits(FakeBackend::default(), limits).await;
    let mut request =
        b"POST /v1/networks HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec();
    for _ in 0..20 {
        request.extend(b"64\r\n");
        request.extend([b' '; 100]);
        request.extend(b"\r\n");
    }
    let response = send_raw(&server.socket(), &request).await;
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
}

#[tokio::test]
async fn header_body_and_handler_timeouts_are_enforced() {
    let short = Duration::from_millis(100);
    let with = |change: fn(&mut ApiLimits, Duration)| {
        let mut limits = ApiLimits::default();
        change(&mut limits, short);
        TestApiServer::with_limits(FakeBackend::hanging(), limits)
    };
    let started = Instant::now();
    let server = with(|limits, short| limits.header_timeout = short).await;
    assert_eq!(send_raw(&server.socket(), b"GET /v1/sta").await, "");
    let server = with(|limits, short| limits.body_timeout = short).await;
    let response = send_raw(
        &server.socket(),
        b"POST /v1/networks HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\n{",
    )
    .await;
    assert!(response.starts_with("HTTP/1.1 408 "), "{response}");
    let server = with(|limits, short| limits.handler_timeout = short).await;
    let error = expect_api_error(server.client().status().await.unwrap_err());
    assert_eq!(error.code, Code::Timeout);
    assert!(error.remedy.contains("overlay status"), "{error}");
    assert!(started.elapsed() < ApiLimits::default().header_timeout);
}

#[tokio::test]
async fn client_times_out_on_unresponsive_agent() {
    let fake = FakeBackend::hanging();
    let server = TestApiServer::start(fake).await;
    let client = server.client().within(Duration::from_millis(50));
    let error = client.status().await.unwrap_err();
    assert!(matches!(error, ClientError::Silent(_)), "{error}");
}

#[tokio::test]
async fn api_connections_over_the_limit_are_queued() {
    let limits = ApiLimits {
        root_connections: 2,
        user_connections: 2,
        ..ApiLimits::default()
    };
    let server = TestApiServer::with_limits(FakeBackend::default(), limits).await;
    let calls = (0..200).map(|_| {
        let client = server.client();
        tokio::spawn(async move { client.status().await.map(drop) })
    });
    for call in calls.collect::<Vec<_>>() {
        call.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn api_returns_busy_when_connection_queue_is_full_or_times_out() {
    let short = Duration::from_millis(50);
    for (queued_connections, queue_timeout) in [(1, short), (0, Duration::from_secs(60))] {
        let limits = ApiLimits {
            root_connections: 1,
            user_connections: 1,
            queued_connections,
            queue_timeout,
            ..ApiLimits::default()
        };
        let server = TestApiServer::with_limits(FakeBackend::default(), limits).await;
        let _held = UnixStream::connect(server.socket()).await.unwrap();
        // Connections are accepted in order, so `_held` gets the only permit before this request
        // arrives.
        let error = expect_api_error(server.client().status().await.unwrap_err());
        assert_eq!(error.code, Code::Busy);
    }
}

#[tokio::test]
async fn unauthorized_caller_gets_forbidden() {
    // Root is always authorized. When running as root, check the policy with made-up credentials
    // instead of a real connection.
    if rustix::process::geteuid().is_root() {
        let outsider = overlay_server_sockets::caller::PeerCredentials {
            uid: 1000,
            gid: 1000,
            groups: vec![],
            pid: None,
        };
        let error = owner_only_access().check(&outsider).unwrap_err();
        assert_eq!(error.code.status(), 403);
        return;
    }
    let access = AccessPolicy {
        owner: u32::MAX - 1,
        group: None,
    };
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("agent.sock");
    let socket = Socket::bind(&path, &access).await.unwrap();
    let (_stop, stopping) = tokio::sync::watch::channel(false);
    let server = super::ApiServer::new(
        std::sync::Arc::new(FakeBackend::default()),
        access,
        ApiLimits::default(),
    );
    tokio::spawn(server.serve(socket, stopping));
    let error = expect_api_error(ApiClient::new(&path).status().await.unwrap_err());
    assert_eq!(error.code, Code::Forbidden);
}

#[tokio::test]
async fn event_stream_yields_history_and_ends() {
    let server = TestApiServer::start(FakeBackend::default()).await;
    let mut events = server.client().events(EventQuery::default()).await.unwrap();
    let mut sequences = Vec::new();
    while let Some(event) = events.next().await.unwrap() {
        sequences.push(event.sequence);
    }
    assert_eq!(sequences, [7, 9]);
}

#[tokio::test]
async fn shutdown_closes_event_streams_and_removes_socket() {
    // The stream must end at once, and not because the grace period is over.
    let deadline = Duration::from_secs(30);
    let limits = ApiLimits {
        shutdown_grace: 2 * deadline,
        ..ApiLimits::default()
    };
    let server = TestApiServer::with_limits(FakeBackend::default(), limits).await;
    let follow = EventQuery {
        follow: true,
        after: Some(3),
    };
    let mut events = server.client().events(follow).await.unwrap();
    events.next().await.unwrap().unwrap();
    events.next().await.unwrap().unwrap();
    server.stop.send(true).unwrap();
    let end = timeout(deadline, events.next()).await.unwrap();
    assert_eq!(end.unwrap(), None);
    timeout(deadline, server.task).await.unwrap().unwrap();
    assert!(!server.directory.path().join("agent.sock").exists());
    let error = ApiClient::new(server.directory.path().join("agent.sock"))
        .status()
        .await
        .unwrap_err();
    assert!(matches!(error, ClientError::NotRunning(_)), "{error}");
    assert!(error.to_string().contains("systemctl start"), "{error}");
}

#[tokio::test]
async fn concurrent_event_streams_are_limited() {
    let limits = ApiLimits {
        event_streams: 1,
        ..ApiLimits::default()
    };
    let server = TestApiServer::with_limits(FakeBackend::default(), limits).await;
    let follow = EventQuery {
        follow: true,
        after: None,
    };
    let mut first = server.client().events(follow).await.unwrap();
    first.next().await.unwrap().unwrap();
    let second = server.client().events(follow).await;
    assert_eq!(expect_api_error(second.err().unwrap()).code, Code::Busy);
}

#[tokio::test]
async fn api_socket_bind_sets_permissions_and_replaces_stale_socket() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("run/agent.sock");
    fs::create_dir(path.parent().unwrap()).unwrap();
    // Create a stale socket, like one that a killed agent leaves behind.
    drop(UnixListener::bind(&path).unwrap());
    let socket = Socket::bind(&path, &owner_only_access()).await.unwrap();
    let found = fs::metadata(&path).unwrap();
    assert!(found.file_type().is_socket());
    assert_eq!(found.mode() & 0o7777, 0o600);
    drop(socket);
    assert!(!path.exists());
    let gid = rustix::process::getegid().as_raw();
    let parent = path.parent().unwrap();
    fs::set_permissions(parent, fs::Permissions::from_mode(0o700)).unwrap();
    let access = AccessPolicy {
        group: Some(gid),
        ..owner_only_access()
    };
    let _socket = Socket::bind(&path, &access).await.unwrap();
    let found = fs::metadata(&path).unwrap();
    assert_eq!((found.mode() & 0o7777, found.gid()), (0o660, gid));
    let parent = fs::metadata(parent).unwrap();
    assert_eq!((parent.mode() & 0o7777, parent.gid()), (0o710, gid));
}

#[tokio::test]
async fn bind_does_not_replace_live_socket_or_regular_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("agent.sock");
    let first = Socket::bind(&path, &owner_only_access()).await.unwrap();
    let second = Socket::bind(&path, &owner_only_access()).await;
    assert!(matches!(second, Err(SocketError::InUse(_))), "{second:?}");
    drop(first);
    // A listener that does not hold the lock file must not be replaced either.
    let _foreign = UnixListener::bind(&path).unwrap();
    let second = Socket::bind(&path, &owner_only_access()).await;
    assert!(matches!(second, Err(SocketError::InUse(_))), "{second:?}");
    let file = directory.path().join("file");
    fs::write(&file, "content").unwrap();
    let refused = Socket::bind(&file, &owner_only_access()).await;
    assert!(
        matches!(refused, Err(SocketError::NotASocket(_))),
        "{refused:?}"
    );
    assert_eq!(fs::read_to_string(&file).unwrap(), "content");
}
