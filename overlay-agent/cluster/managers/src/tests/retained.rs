//! Tests of how the leader retains and restores the policies of removed networks.

use overlay_cluster::{
    replicated::{
        command::{Command, CommandOutcome},
        fixtures::network,
    },
    rows::{
        RowFields, RowKey, RowReaders, RowSubject,
        log::{MAX_ROWS, RowWrite},
    },
};
use overlay_ebpf::abi::Vni;

use super::harness::RaftTestCluster;

fn key(of: RowSubject, kind: &str, name: usize) -> RowKey {
    RowKey {
        of,
        kind: kind.into(),
        name: name.to_string().into(),
    }
}

async fn add_rows(cluster: &RaftTestCluster, keys: &[RowKey]) {
    let mut write = RowWrite::default();
    for key in keys {
        write.expected_versions.insert(key.clone(), 0);
        let row = (RowReaders::Managers, RowFields::default());
        write.rows.insert(key.clone(), Some(row));
    }
    cluster.propose(Command::WriteRows(write)).await;
}

async fn remove_row(cluster: &RaftTestCluster, key: &RowKey) {
    let mut write = RowWrite::default();
    let version = cluster.with_log(1, |log| log.rows().get(key).unwrap().version);
    write.expected_versions.insert(key.clone(), version);
    write.rows.insert(key.clone(), None);
    cluster.propose(Command::WriteRows(write)).await;
}

async fn create_network(cluster: &RaftTestCluster) -> Vni {
    let command = Command::CreateNetwork(network("a", "10.0.1.0/24"));
    match cluster.propose(command).await {
        CommandOutcome::Created { vni } => vni,
        other => panic!("{other:?}"),
    }
}

fn has_row(cluster: &RaftTestCluster, key: &RowKey) -> bool {
    cluster.with_log(1, |log| log.rows().contains_key(key))
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_restores_retained_policies_without_a_request_and_loses_none_in_a_full_table() {
    let mut cluster = RaftTestCluster::new().await;
    let vni = create_network(&cluster).await;
    // A leader of release 0.5 leaves this state when it recreates a network.
    let copy = key(RowSubject::Cluster, "retained/a/policy_future", 0);
    add_rows(&cluster, std::slice::from_ref(&copy)).await;
    let original = key(RowSubject::Network(vni), "policy_future", 0);
    let is_restored = |it: &RaftTestCluster| has_row(it, &original) && !has_row(it, &copy);
    cluster.wait_until("the restoration", is_restored).await;

    let used = cluster.with_log(1, |log| log.rows().len());
    let fillers = Vec::from_iter((used..MAX_ROWS).map(|it| key(RowSubject::Cluster, "f", it)));
    for chunk in fillers.chunks(4096) {
        add_rows(&cluster, chunk).await;
    }
    let removal = Command::RemoveNetwork {
        vni,
        endpoints: 0,
        discard: 0,
    };
    let error = cluster.try_propose(removal.clone()).await.unwrap_err();
    assert!(error.to_string().contains("reached its limit"), "{error}");
    assert!(has_row(&cluster, &original));

    remove_row(&cluster, &fillers[0]).await;
    assert_eq!(cluster.propose(removal).await, CommandOutcome::Done);
    assert!(has_row(&cluster, &copy) && !has_row(&cluster, &original));

    // The removal of a network's policies is always a way out of a full table.
    remove_row(&cluster, &copy).await;
    let vni = create_network(&cluster).await;
    let original = key(RowSubject::Network(vni), "policy_future", 0);
    add_rows(&cluster, &[original.clone(), fillers[0].clone()]).await;
    let removal = Command::RemoveNetwork {
        vni,
        endpoints: 0,
        discard: 0,
    };
    assert!(cluster.try_propose(removal.clone()).await.is_err());
    remove_row(&cluster, &original).await;
    assert_eq!(cluster.propose(removal).await, CommandOutcome::Done);
    cluster.stop().await;
}
