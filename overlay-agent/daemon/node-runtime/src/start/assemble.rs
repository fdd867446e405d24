//! Creates the components of a node, and connects them to its state machine.

use std::{net::SocketAddr, sync::Arc};

use overlay_cluster::{
    identity::node_key::NodeKey, member::Contact, replicated::view::ClusterView,
};
use overlay_node::NodeMachine;
use overlay_reconciler::{ReconcilerThread, probe_netns::ProbeNetns};
use overlay_storage::{Directories, manager::ManagerFiles, membership::MembershipFiles};
use overlay_transport::{control::quic, members::LiveMembers};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::{
    NodeRuntime,
    action_queues::ActionQueues,
    clock::MonotonicClock,
    cluster::{manager::ManagerRole, role::RoleController, upstream::Upstream, views::ViewSync},
    endpoint::leases::AddressLeaser,
    error::StartError,
    gossip::{
        calls::PeerCallQueue, datagrams::GossipLoop, outbox::Outbox, peer_sync::PeerSync,
        quic_socket::QuicSocket, sockets::GossipSockets,
    },
    machine::SharedMachine,
    node_files::{NodeFiles, StateWriter},
    paths::probing::Probing,
    service::backends::BackendMonitor,
    status::{
        denials::DenialMonitor, events::NodeEvents, overview_fanout::OverviewFanout,
        reporter::Reporter,
    },
    stop_signal::StopSignal,
};

/// The inputs of a [`NodeRuntime`].
pub(super) struct NodeParts {
    pub key: NodeKey,
    pub contact: Contact,
    pub listen_addresses: (Option<SocketAddr>, Option<SocketAddr>),
    pub view: Arc<ClusterView>,
    pub machine: NodeMachine,
    pub clock: MonotonicClock,
    pub members: Arc<LiveMembers>,
    pub upstream: Upstream,
    pub manager: Arc<ManagerRole>,
    pub probes: ProbeNetns,
    pub reconciler: ReconcilerThread,
}

impl NodeParts {
    /// Returns the node, whose tasks have not started, and the queues that those tasks serve.
    pub fn assemble(
        self,
        directories: &Directories,
        sockets: &Arc<GossipSockets>,
    ) -> Result<(Arc<NodeRuntime>, Arc<ActionQueues>), StartError> {
        self.upstream.update_managers(&self.view);
        let upstream = Arc::new(self.upstream);
        let client = upstream.client().clone();
        let stop = StopSignal::new();
        let events = Arc::new(NodeEvents::default());
        let reporter = Arc::new(Reporter::new(client.clone(), events.clone()));
        let outbox = Arc::new(Outbox::new(Arc::downgrade(sockets), stop.clone()));
        let (quic_socket, quic_inbox) = QuicSocket::new(&outbox);
        let endpoint = quic::endpoint(client.tls(), quic_socket);
        let endpoint = endpoint.map_err(|error| rustls::Error::General(error.to_string()))?;
        client.dialer.set_quic_endpoint(endpoint);
        let calls = Arc::new(PeerCallQueue::default());
        let changes = self.reconciler.changes.clone();
        let queues = Arc::new(ActionQueues::new(
            outbox.clone(),
            calls.clone(),
            changes.clone(),
        ));
        let machine = Arc::new(SharedMachine::new(
            self.machine,
            self.view,
            self.clock,
            queues.clone(),
            reporter.clone(),
            upstream.clone(),
            self.members.clone(),
        ));

        let pins = directories.pins.clone();
        let files = NodeFiles::new(
            MembershipFiles::new(&directories.state),
            directories.run.clone(),
        );
        let writer = Arc::new(StateWriter::new(
            files,
            ManagerFiles::new(&directories.state, machine.view().cluster),
            machine.clone(),
            queues.clone(),
            reporter.clone(),
        ));
        let views = Arc::new(ViewSync::new(
            machine.clone(),
            upstream.clone(),
            queues.clone(),
            reporter.clone(),
        ));
        let role = Arc::new(RoleController {
            machine: machine.clone(),
            manager: self.manager.clone(),
            members: self.members,
            reporter: reporter.clone(),
        });
        let leaser = Arc::new(AddressLeaser::new(
            machine.clone(),
            upstream.clone(),
            views.clone(),
            role.clone(),
            reporter.clone(),
            stop.clone(),
        ));
        let probing = Arc::new(Probing::new(
            machine.clone(),
            reporter.clone(),
            client.clone(),
            self.probes,
            pins.clone(),
        ));
        let denials = DenialMonitor::new(machine.clone(), reporter.clone(), pins.clone());
        let node = NodeRuntime {
            key: self.key,
            contact: self.contact,
            listen_addresses: self.listen_addresses,
            address_problem: Mutex::default(),
            gossip: Arc::new(GossipLoop {
                machine: machine.clone(),
                outbox,
                quic: quic_inbox,
                stop: stop.clone(),
            }),
            peers: Arc::new(PeerSync::new(machine.clone(), calls, client.clone())),
            backends: Arc::new(BackendMonitor {
                machine: machine.clone(),
                reporter: reporter.clone(),
                pins,
            }),
            overview: Arc::new(OverviewFanout::new(
                machine.clone(),
                client,
                reporter.clone(),
            )),
            denials: Arc::new(denials),
            manager: self.manager,
            upstream,
            events,
            machine,
            reporter,
            views,
            role,
            leaser,
            writer,
            probing,
            changes,
            reconciler: Mutex::new(Some(self.reconciler)),
            tasks: Mutex::new(JoinSet::new()),
            stop,
        };
        Ok((Arc::new(node), queues))
    }
}
