//! Probes the kernel's features by trying them, without affecting the host's network configuration.

use std::{collections::BTreeSet, io, net::IpAddr, path::Path};

use overlay_dataplane::{
    desired::DataPlaneSettings,
    objects::{Link, StateMode, XFRM_DEVICE},
    underlay::KernelFeatures,
};
use overlay_firewall::{self as firewall, FlowTableError};
use overlay_primitives::address::family::Family;
use tokio::sync::OnceCell;

use super::{
    probe_sa,
    probe_thread::{run_on_thread, unshare_network},
    redirect_peer,
};
use crate::{
    bpf,
    devices::{endpoint_link, links},
    rtnl, xfrm,
};

/// Probes the kernel's features, running the slow probes concurrently. A probe that fails is
/// logged, and its feature counts as unsupported.
///
/// IPsec is not probed here, because [`probe_ipsec`] causes the kernel to load the ESP modules.
pub async fn probe(firewall: &firewall::FirewallView) -> KernelFeatures {
    // Cache the result: it cannot change while the process runs, and this function may be called
    // repeatedly.
    static SCRUBS: OnceCell<bool> = OnceCell::const_new();
    let ipv6 = Path::new("/proc/sys/net/ipv6").exists();
    let (scrubs, netkit, nft, (tcx, decap_l3)) = tokio::join!(
        SCRUBS.get_or_try_init(redirect_peer::scrubs_packets),
        endpoint_link::has_netkit(),
        firewall.is_nft_available(),
        async { (bpf::supports_tcx(), bpf::supports_decap_l3()) },
    );
    KernelFeatures {
        tcx: supported_or_log("TCX", tcx),
        decap_l3: supported_or_log("BPF_F_ADJ_ROOM_DECAP_L3", decap_l3),
        redirect_peer: supported_or_log("bpf_redirect_peer", scrubs.copied()),
        netkit,
        ipsec: false,
        esp_gso: false,
        ipv6,
        force_forwarding: Path::new("/proc/sys/net/ipv6/conf/default/force_forwarding").exists(),
        nft,
        nft_socket: false,
    }
}

/// Returns whether nftables has the `socket` expression. The first call can load its module.
pub(crate) async fn has_nft_socket() -> bool {
    static IS_SUPPORTED: OnceCell<bool> = OnceCell::const_new();
    let probe = || {
        run_on_thread(async || {
            unshare_network()?;
            let tried = firewall::probe::NftFeature::WildcardSocket.probe();
            io::Result::Ok(supported_or_log("nft_socket", tried.map(|()| true)))
        })
    };
    let result = IS_SUPPORTED
        .get_or_try_init(|| async { probe().await? })
        .await;
    supported_or_log("nft_socket", result.copied())
}

fn supported_or_log(feature: &str, result: Result<bool, impl std::fmt::Display>) -> bool {
    result.unwrap_or_else(|error| {
        tracing::debug!(%error, "{feature}");
        false
    })
}

/// Tries to create the nftables flowtable in a temporary network namespace. Returns `None` if the
/// agent may use it.
pub async fn flow_table_error() -> Option<FlowTableError> {
    let result = run_on_thread(async || {
        unshare_network().map_err(|error| FlowTableError::Unsupported(error.to_string()))?;
        firewall::probe_flow_table().await
    });
    match result.await {
        Ok(result) => result.err(),
        Err(error) => Some(FlowTableError::Unsupported(error.to_string())),
    }
}

/// An error from probing the kernel's IPsec support.
#[derive(Debug, thiserror::Error)]
pub enum IpsecError {
    #[error("cannot create a network namespace to test IPsec: {0}")]
    Namespace(io::Error),
    #[error("cannot install a test SA over {family}: {source}")]
    State {
        family: &'static str,
        source: Box<xfrm::XfrmError>,
    },
    #[error("cannot create a test XFRM interface: {0}")]
    Interface(Box<links::LinkError>),
    #[error("{0}")]
    Netlink(#[from] rtnl::RtnlError),
    #[error("cannot generate random bytes: {0}")]
    Random(getrandom::Error),
}

/// Installs an inbound and an outbound SA for each of `families`, and an XFRM interface, in a
/// temporary network namespace. Only installing an SA proves that ESP works, because a kernel
/// without ESP accepts all other XFRM requests.
pub async fn probe_ipsec(
    settings: &DataPlaneSettings,
    families: &BTreeSet<Family>,
) -> Result<(), IpsecError> {
    let ownership = xfrm::Ownership::from_settings(settings);
    let (settings, families) = (settings.clone(), families.clone());
    run_on_thread(async move || {
        unshare_network().map_err(IpsecError::Namespace)?;
        install_test_objects(ownership, &settings, &families).await
    })
    .await
    .map_err(IpsecError::Namespace)?
}

async fn install_test_objects(
    ownership: xfrm::Ownership,
    settings: &DataPlaneSettings,
    families: &BTreeSet<Family>,
) -> Result<(), IpsecError> {
    // Documentation addresses (RFC 5737, RFC 3849). No packets are sent, because the namespace has
    // no usable device.
    let addresses: [(&str, IpAddr, IpAddr); 2] = [
        ("IPv4", [192, 0, 2, 1].into(), [192, 0, 2, 2].into()),
        (
            "IPv6",
            [0x2001, 0xdb8, 0, 0, 0, 0, 0, 1].into(),
            [0x2001, 0xdb8, 0, 0, 0, 0, 0, 2].into(),
        ),
    ];
    let state_error = |family| {
        move |source| IpsecError::State {
            family,
            source: Box::new(source),
        }
    };
    let addresses = addresses.into_iter();
    for (family, a, b) in addresses.filter(|(_, a, _)| families.contains(&Family::from_address(*a)))
    {
        let xfrm = xfrm::Handle::open(ownership).map_err(state_error(family))?;
        for (source, destination, mode) in [
            (a, b, StateMode::Transport),
            (
                b,
                a,
                StateMode::Beet {
                    if_id: settings.if_id,
                },
            ),
        ] {
            let (key, state) = probe_sa::generate(settings, source, destination, mode)
                .map_err(IpsecError::Random)?;
            xfrm.add_state(key, &state)
                .await
                .map_err(state_error(family))?;
            xfrm.delete_state(key).await.map_err(state_error(family))?;
        }
    }
    let rtnl = rtnl::Handle::open()?;
    let link = Link::Xfrm {
        if_id: settings.if_id,
        mtu: 1500,
    };
    links::create(&rtnl, XFRM_DEVICE, &link)
        .await
        .map_err(|error| IpsecError::Interface(Box::new(error)))
}
