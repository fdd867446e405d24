//! The kernel objects of a data plane. One set of types describes both the wanted and the observed
//! objects.
//!
//! `compile` derives the wanted [`Objects`] from a [`super::desired::DataPlane`] and the
//! [`UnderlayState`](super::underlay::UnderlayState), the kernel modules observe the present ones, and `diff` derives
//! ordered [`Step`](super::step::Step)s from the two. Objects refer to devices by **name**, and the
//! executor looks up the index when a step runs.
//!
//! Each kind of object has a file with its types, how a [`Change`] of an object is printed, and what is said where others
//! changed one ([`Drift`]). Its other places are lists: [`Objects`], the kinds of [`Step`](super::step::Step),
//! the order in [`diff`](super::diff), and the [alarms](super::drift::alarms); in the agent `observe` and `execute`.

use std::collections::{BTreeMap, BTreeSet};

use super::{copy_on_write::CopyOnWrite, desired::MapSizes};

pub mod address;
pub mod attachment;
mod change;
pub mod endpoint_link;
pub mod firewall;
pub mod flow_table;
pub mod gateway;
pub mod link;
pub mod map_entry;
pub mod neighbour;
pub mod policy;
mod programs;
pub mod state;
pub mod sysctl;

pub use self::{
    address::DeviceAddress,
    attachment::{Attachment, Program},
    change::{Change, Drift, ObjectTable},
    endpoint_link::EndpointLink,
    firewall::{
        AcceptedTraffic, ChainFamily, ChainName, Firewall, ForeignChain, OwnedTable, PacketMark,
        SharedFirewall,
    },
    flow_table::FlowTable,
    gateway::{GatewayTable, UnreachableRoute, UnreachableState},
    link::{
        DATAGRAM_DEVICE, GRO_DEVICE, HOP_DEVICE, Link, REENTRY_DEVICE, SHARED_GRO_DEVICE,
        XFRM_DEVICE,
    },
    map_entry::{ConfigEntry, EndpointEntry, MapEntries, PeerEntry},
    neighbour::Neighbour,
    policy::{Policy, PolicyAction, PolicyKey, policies_between},
    state::{Encap, StateKey, StateMode, XfrmState},
};

/// All objects of the agent in the kernel. The parts that grow with the cluster are
/// [`CopyOnWrite`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Objects {
    /// The sizes of the maps, if the programs and the maps are loaded and pinned.
    pub programs: Option<MapSizes>,
    /// The values of sysctls, by path below `/proc/sys`.
    pub sysctls: BTreeMap<String, String>,
    pub firewall: Option<Firewall>,
    pub flow_table: Option<FlowTable>,
    pub gateway_table: Option<GatewayTable>,
    pub unreachable: BTreeMap<UnreachableRoute, UnreachableState>,
    pub links: BTreeMap<String, Link>,
    /// The addresses of the agent's devices.
    pub addresses: BTreeSet<DeviceAddress>,
    pub policies: CopyOnWrite<BTreeMap<PolicyKey, Policy>>,
    pub states: CopyOnWrite<BTreeMap<StateKey, XfrmState>>,
    pub neighbours: CopyOnWrite<BTreeSet<Neighbour>>,
    pub endpoints: BTreeMap<String, EndpointLink>,
    /// The programs and the devices to which they are attached.
    pub attachments: BTreeSet<Attachment>,
    pub maps: MapEntries,
}
