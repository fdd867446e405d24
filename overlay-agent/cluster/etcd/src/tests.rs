use futures_util::FutureExt as _;
use h2::Reason;
use tokio::net::{TcpListener, TcpSocket};

use super::{
    test_server::{Reply, TestServer, location},
    *,
};

const EMPTY: Reply = Reply::Message(b"");
const SUCCEEDED: Reply = Reply::Message(b"\x10\x01");
const NO_LEADER: Reply = Reply::Status(14, "etcdserver: no leader");
const NO_LEASE: Reply = Reply::Status(5, "etcdserver: requested lease not found");
const WATCH_CREATED: &[u8] = b"\x18\x01";
const WATCH_EVENT: &[u8] = b"\x5a\x00";

fn client(urls: &[&String]) -> EtcdClient {
    EtcdClient::new(&location(urls))
}

fn request(method: &str, message: &[u8]) -> (String, Vec<u8>) {
    (format!("/etcdserverpb.{method}"), message.to_vec())
}

#[tokio::test]
async fn range_and_txn_use_etcds_encoding_on_one_connection() {
    let found = Reply::Message(b"\x12\x08\x0a\x01k\x2a\x01v\x30\x07");
    let server = TestServer::start(&[found, SUCCEEDED, EMPTY, NO_LEASE]).await;
    let client = client(&[&server.url]);
    let (key, value, lease) = (b"k".to_vec(), b"v".to_vec(), LeaseId(7));
    let expected = KeyValue {
        key: key.clone(),
        value: value.clone(),
        lease,
    };
    assert_eq!(client.range(b"a", b"z", 9).await, Ok(vec![expected]));

    let conditions = [
        Condition::Absent(key.clone()),
        Condition::ValueIs(key.clone(), Vec::new()),
    ];
    let operations = [
        Operation::Put { key, value, lease },
        Operation::Delete {
            start: b"a".to_vec(),
            end: b"b".to_vec(),
        },
    ];
    for succeeded in [true, false, false] {
        assert_eq!(client.txn(&conditions, &operations).await, Ok(succeeded));
    }
    let txn = b"\x0a\x07\x10\x01\x1a\x01k\x28\x00\x0a\x07\x10\x03\x1a\x01k\x3a\x00\
        \x12\x0a\x12\x08\x0a\x01k\x12\x01v\x18\x07\x12\x08\x1a\x06\x0a\x01a\x12\x01b";
    let requests = server.requests();
    assert_eq!(
        requests[0],
        request("KV/Range", b"\x0a\x01a\x12\x01z\x18\x09")
    );
    assert_eq!(requests[1], request("KV/Txn", txn));
    assert_eq!(server.connections(), 1);
}

#[tokio::test]
async fn ended_lease_is_not_an_error() {
    let alive = Reply::Message(b"\x10\x07\x18\x03");
    let server = TestServer::start(&[alive, alive, Reply::Message(b"\x10\x07"), NO_LEASE]).await;
    let client = client(&[&server.url]);
    let lease = LeaseId(7);
    assert_eq!(
        client.grant_lease(Duration::from_millis(2500)).await,
        Ok(lease)
    );
    assert_eq!(
        client.renew_lease(lease).await,
        Ok(Some(Duration::from_secs(3)))
    );
    assert_eq!(client.renew_lease(lease).await, Ok(None));
    assert_eq!(client.revoke_lease(lease).await, Ok(()));
    let requests = server.requests();
    assert_eq!(requests[0], request("Lease/LeaseGrant", b"\x08\x03"));
    assert_eq!(requests[1], request("Lease/LeaseKeepAlive", b"\x08\x07"));
    assert_eq!(requests[3], request("Lease/LeaseRevoke", b"\x08\x07"));
}

#[tokio::test]
async fn only_the_nospace_alarm_means_full() {
    let nospace = Reply::Message(b"\x12\x02\x10\x01");
    let corrupt = Reply::Message(b"\x12\x02\x10\x02");
    let server = TestServer::start(&[EMPTY, corrupt, nospace]).await;
    let client = client(&[&server.url]);
    for is_full in [false, false, true] {
        assert_eq!(client.is_full().await, Ok(is_full));
    }
}

#[tokio::test]
async fn txn_fails_over_while_it_is_certainly_not_applied() {
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let closed_url = format!("http://{}", closed.local_addr().unwrap());
    let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let frozen_url = format!("http://{}", frozen.local_addr().unwrap());
    let leaderless = TestServer::start(&[NO_LEADER]).await;
    let refusing = TestServer::start(&[Reply::Reset(Reason::REFUSED_STREAM)]).await;
    let healthy = TestServer::start(&[SUCCEEDED]).await;
    let client = client(&[
        &closed_url,
        &frozen_url,
        &leaderless.url,
        &refusing.url,
        &healthy.url,
    ]);
    for _ in 0..2 {
        // Spawning also checks that the future is `Send`.
        let client = client.clone();
        let txn = tokio::spawn(async move { client.txn(&[], &[]).await });
        assert_eq!(txn.await.unwrap(), Ok(true));
    }
    assert_eq!(leaderless.requests().len(), 1);
    assert_eq!(healthy.requests().len(), 2);
}

#[tokio::test]
async fn interrupted_read_is_retried_but_interrupted_txn_is_not() {
    for reply in [
        Reply::Silence,
        Reply::Status(14, "etcdserver: request timed out"),
        Reply::Status(14, "etcdserver: leader changed"),
        Reply::Reset(Reason::INTERNAL_ERROR),
        Reply::Raw(b"\0\0\0\0\x02\x10"),
    ] {
        let failing = TestServer::start(&[reply]).await;
        let healthy = TestServer::start(&[SUCCEEDED]).await;
        let other = TestServer::start(&[EMPTY]).await;
        let writer = client(&[&failing.url, &healthy.url]);
        let reader = client(&[&failing.url, &other.url]);
        let (written, read) = tokio::join!(writer.txn(&[], &[]), reader.range(b"k", b"", 1));
        assert!(
            matches!(written, Err(EtcdError::OutcomeUnknown(_))),
            "{written:?}"
        );
        assert_eq!(read, Ok(Vec::new()));
        assert!(healthy.requests().is_empty());
        assert_eq!(writer.txn(&[], &[]).await, Ok(true));
    }
}

#[tokio::test]
async fn unavailable_names_each_endpoint_and_escapes_its_text() {
    let first = TestServer::start(&[NO_LEADER]).await;
    let second = TestServer::start(&[Reply::Status(14, "a%0A%1B[2Jb")]).await;
    let expected = format!(
        "{}: etcdserver: no leader; {}: a\\u000a\\u001b[2Jb",
        first.url, second.url
    );
    let result = client(&[&first.url, &second.url]).is_full().await;
    assert_eq!(result, Err(EtcdError::Unavailable(expected)));
    assert_eq!((first.requests().len(), second.requests().len()), (1, 1));
    assert_eq!(error::quote("é".repeat(10_000)).chars().count(), 300);
}

#[tokio::test]
async fn errors_of_the_whole_cluster_do_not_fail_over() {
    let denied = |text: &str| EtcdError::Denied(text.to_owned());
    for (reply, expected) in [
        (
            Reply::Status(8, "etcdserver: mvcc: database space exceeded"),
            EtcdError::NoSpace,
        ),
        (
            Reply::Status(3, "etcdserver: request is too large"),
            EtcdError::TooLarge,
        ),
        (
            Reply::Status(8, "grpc: received message larger than max (3 vs. 2)"),
            EtcdError::TooLarge,
        ),
        (Reply::Raw(b"\0\x02\0\0\x01"), EtcdError::TooLarge),
        (Reply::Status(7, "no"), denied("no")),
        (
            Reply::Status(3, "etcdserver: user name is empty"),
            denied("etcdserver: user name is empty"),
        ),
        (
            Reply::Status(3, "invalid"),
            EtcdError::Protocol("invalid".to_owned()),
        ),
    ] {
        let first = TestServer::start(&[reply]).await;
        let second = TestServer::start(&[EMPTY]).await;
        let result = client(&[&first.url, &second.url]).range(b"k", b"", 1).await;
        assert_eq!(result, Err(expected));
    }
}

#[tokio::test]
async fn server_that_is_not_etcd_is_a_protocol_error() {
    for reply in [
        Reply::NotFound,
        Reply::Status(12, "unknown service"),
        Reply::Message(b"\xff"),
    ] {
        let server = TestServer::start(&[reply]).await;
        let result = client(&[&server.url]).is_full().await;
        assert!(matches!(result, Err(EtcdError::Protocol(_))), "{result:?}");
    }
}

#[tokio::test]
async fn messages_larger_than_the_flow_control_windows_are_transferred() {
    let stored = messages::StoredKey {
        value: vec![1; 5 << 20],
        ..Default::default()
    };
    let response = prost::Message::encode_to_vec(&messages::RangeResponse { kvs: vec![stored] });
    let server = TestServer::start(&[Reply::Message(response.leak())]).await;
    let key = vec![2; 1 << 17];
    let found = client(&[&server.url]).range(&key, b"", 1).await.unwrap();
    assert_eq!(found[0].value.len(), 5 << 20);
}

#[tokio::test]
async fn watch_wakes_on_a_change_and_ends_on_failover() {
    let first = TestServer::start(&[Reply::Stream(&[WATCH_CREATED, WATCH_EVENT]), NO_LEADER]).await;
    let second = TestServer::start(&[EMPTY]).await;
    let client = client(&[&first.url, &second.url]);
    let mut watch = client.watch(b"a", b"z").await.unwrap();
    assert_eq!(
        first.requests()[0],
        request("Watch/Watch", b"\x0a\x06\x0a\x01a\x12\x01z")
    );
    assert_eq!(watch.changed().await, Ok(()));
    assert_eq!(watch.changed().now_or_never(), None);
    assert_eq!(client.is_full().await, Ok(false));
    for _ in 0..2 {
        assert!(matches!(
            watch.changed().await,
            Err(EtcdError::Unavailable(_))
        ));
    }
}

#[tokio::test]
async fn watch_fails_if_it_is_denied_or_the_server_stops() {
    let denied = Reply::Stream(&[b"\x18\x01\x20\x01\x32\x1detcdserver: permission denied"]);
    let server = TestServer::start(&[denied, Reply::Stream(&[WATCH_CREATED])]).await;
    let client = client(&[&server.url]);
    assert!(matches!(
        client.watch(b"a", b"z").await,
        Err(EtcdError::Denied(_))
    ));
    let mut watch = client.watch(b"a", b"z").await.unwrap();
    drop(server);
    assert!(matches!(
        watch.changed().await,
        Err(EtcdError::Unavailable(_))
    ));
}
