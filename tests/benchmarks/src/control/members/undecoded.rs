//! Requests whose responses contain a view. The view is received completely, but only its version
//! is decoded.
//!
//! Decoding a view validates the key of every member. Real nodes do that on their own hosts, all at
//! the same time. In one process, the work would grow with the square of the number of nodes and
//! take the CPU from the manager.

use std::{net::SocketAddr, sync::Arc};

use anyhow::{Result, bail};
use overlay_cluster::{
    id::ClusterId,
    identity::{Role, trust::TrustBundle},
    replicated::view::ViewVersion,
};
use overlay_control::{
    join::{JoinParams, JoinRequest, JoinResponse},
    member::{MemberRequest, MemberResponse},
    message::{self, ControlMessage},
};
use overlay_ebpf::abi::PeerIndex;
use overlay_transport::{
    control::{
        frame, keepalive,
        limits::ClientLimits,
        request_handler::{LONG_POLL_MARGIN, LONG_POLL_TIMEOUT},
        socket::tcp_socket,
    },
    tls::{self, AlpnService},
};
use rustls::{ClientConfig, pki_types::ServerName, time_provider::DefaultTimeProvider};
use serde::Deserialize;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{MANAGER, credentials::Credentials};
use overlay_tests::cluster::COMMAND_TIMEOUT;

/// The first fields of a `JoinGrant`.
#[derive(Deserialize)]
pub struct GrantStart {
    pub certificate: Vec<u8>,
    _trust: TrustBundle,
    _cluster: ClusterId,
    pub index: PeerIndex,
    _role: Role,
    _view_cluster: ClusterId,
    pub version: ViewVersion,
}

/// The first fields of each variant of an encoded `ViewUpdate`.
#[derive(Deserialize)]
enum UpdateStart {
    Full(ClusterId, ViewVersion),
    Delta(ViewVersion, ViewVersion),
    FullWithRows(ClusterId, ViewVersion),
    DeltaWithRows(ViewVersion, ViewVersion),
}

/// The summary of a view update.
pub struct Update {
    pub version: ViewVersion,
    pub is_full: bool,
    pub bytes: usize,
}

pub struct Connection(TlsStream<TcpStream>);

impl Connection {
    async fn open(
        config: ClientConfig,
        name: ServerName<'static>,
        address: SocketAddr,
    ) -> Result<Self> {
        let stream = tcp_socket(address)?.connect(address).await?;
        stream.set_nodelay(true)?;
        keepalive::enable(&stream);
        let connector = TlsConnector::from(Arc::new(config));
        Ok(Self(connector.connect(name, stream).await?))
    }

    pub async fn to_manager(credentials: &Credentials) -> Result<Self> {
        let (id, address) = credentials.agent(MANAGER)?;
        let config = credentials.tls()?.client_config(AlpnService::Member)?;
        Self::open(config, tls::server_name(id), address).await
    }

    async fn exchange(&mut self, request: &impl ControlMessage) -> Result<Vec<u8>> {
        frame::send(&mut self.0, request, ClientLimits::default().transfer).await?;
        let len = timeout(COMMAND_TIMEOUT, self.0.read_u32()).await??;
        let mut response = vec![0; len as usize];
        timeout(COMMAND_TIMEOUT, self.0.read_exact(&mut response)).await??;
        Ok(response)
    }

    /// Long-polls for a view that is newer than `have`, with an agent's time limit.
    pub async fn watch_view(&mut self, have: ViewVersion) -> Result<Update> {
        let request = MemberRequest::WatchView { have };
        let limit = LONG_POLL_TIMEOUT + LONG_POLL_MARGIN;
        let response = timeout(limit, self.exchange(&request)).await??;
        let [MemberResponse::VERSION, 0, update @ ..] = &response[..] else {
            bail!("{:?}", message::decode::<MemberResponse>(&response));
        };
        let (version, is_full) = match postcard::take_from_bytes(update)?.0 {
            UpdateStart::Full(_cluster, version) | UpdateStart::FullWithRows(_cluster, version) => {
                (version, true)
            }
            UpdateStart::Delta(_from, to) | UpdateStart::DeltaWithRows(_from, to) => (to, false),
        };
        Ok(Update {
            version,
            is_full,
            bytes: response.len(),
        })
    }
}

/// Joins the cluster through the manager at `address`.
pub async fn join(address: SocketAddr, join: JoinParams) -> Result<GrantStart> {
    let config = tls::join_client_config(join.token.root, Arc::new(DefaultTimeProvider))?;
    let mut connection = Connection::open(config, tls::join_server_name(), address).await?;
    let request = JoinRequest::Join(Box::new(join));
    let response = connection.exchange(&request).await?;
    let _closed_by_manager = connection.0.shutdown().await;
    let [JoinResponse::VERSION, 0, grant @ ..] = &response[..] else {
        bail!("{:?}", message::decode::<JoinResponse>(&response));
    };
    Ok(postcard::take_from_bytes(grant)?.0)
}
