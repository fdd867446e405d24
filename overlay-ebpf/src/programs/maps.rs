//! The maps, in the order a frame meets them. Sizes here are the smallest that load anywhere; the
//! agent sets the real ones.

use core::ptr;

use aya_ebpf::{
    bindings::{BPF_F_NO_PREALLOC, BPF_NOEXIST, xdp_action::XDP_PASS},
    btf_maps::{
        Array, CpuMap, HashMap, LpmTrie, PerCpuArray, PerCpuHashMap, RingBuf, lpm_trie::Key,
    },
    helpers::bpf_ktime_get_coarse_ns,
    macros::btf_map,
};
use overlay_ebpf::abi::{
    ABI_VERSION, Address, AddressKey, BackendKey, BackendStatsKey, Config, Connection,
    ConnectionKeys, CountedFlow, CountedFlowKey, CountedPacket, CounterKey, Counting, Endpoint,
    EndpointKey, FLOWS, FRAGMENTS, FloodKey, FloodTarget, FlowLease, Ip, LocalPort, LocalPortKey,
    Membership, MembershipKey, NEXT_HOPS, Network, NetworkKey, NextHop, PacketCount, Peer, PeerKey,
    PeerStats, PrefixKey, ReceivedFlow, SERVICE_MAC, SecurityAssociation, SecurityAssociationKey,
    SentFlow, Service, ServiceKey, Translation, Vtep, VtepKey, Watch,
};

/// Memory follows use, not size.
const NO_PREALLOC: usize = BPF_F_NO_PREALLOC as usize;

#[btf_map(name = "config")]
static CONFIG: Array<Config, 1> = Array::new();
#[btf_map(name = "generation")]
static GENERATION: Array<u64, 1> = Array::new();
#[btf_map(name = "sent_flows")]
static SENT_FLOWS: PerCpuArray<SentFlow, FLOWS> = PerCpuArray::new();
#[btf_map(name = "translation")]
static TRANSLATION: PerCpuArray<Translation, 1> = PerCpuArray::new();
#[btf_map(name = "fragments")]
static FIRST_FRAGMENTS: Array<u64, FRAGMENTS> = Array::new();
#[btf_map(name = "connection_keys")]
static CONNECTION_KEYS: Array<ConnectionKeys, { ConnectionKeys::length(64) as usize }> =
    Array::new();
#[btf_map(name = "connections")]
static CONNECTIONS: Array<Connection, 64> = Array::new();
/// The loader sets it with the size of the map.
#[unsafe(no_mangle)]
static CONNECTIONS_LENGTH: u32 = 64;
#[btf_map(name = "services")]
static SERVICES: HashMap<ServiceKey, Service, { ServiceKey::MOST }, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "backends")]
static BACKENDS: HashMap<BackendKey, Ip, { BackendKey::MOST }, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "backend_stats")]
static BACKEND_STATS: HashMap<BackendStatsKey, u64, { BackendKey::MOST / 2 }, NO_PREALLOC> =
    HashMap::new();
#[btf_map(name = "local_ports")]
static LOCAL_PORTS: HashMap<LocalPortKey, LocalPort, 64, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "networks")]
static NETWORKS: HashMap<NetworkKey, Network, 64, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "addresses")]
static ADDRESSES: HashMap<AddressKey, Address, 64, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "prefixes")]
static PREFIXES: LpmTrie<AddressKey, Address, { PrefixKey::MOST }> = LpmTrie::new();

#[btf_map(name = "endpoints")]
static ENDPOINTS: HashMap<EndpointKey, Endpoint, 64, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "peers")]
static PEERS: HashMap<PeerKey, Peer, 64, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "next_hops")]
static NEXT_HOP_CACHE: PerCpuArray<NextHop, NEXT_HOPS> = PerCpuArray::new();
#[btf_map(name = "flood_lists")]
static FLOOD_LISTS: HashMap<FloodKey, FloodTarget, 64, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "flow_lease")]
static FLOW_LEASE: Array<FlowLease, 1> = Array::new();
#[btf_map(name = "processors")]
static CPU_MAP: CpuMap<1> = CpuMap::new();
#[btf_map(name = "decrypted")]
static DECRYPTED: PerCpuArray<PacketCount, 1> = PerCpuArray::new();
#[btf_map(name = "received_flows")]
static RECEIVED_FLOWS: PerCpuArray<ReceivedFlow, FLOWS> = PerCpuArray::new();
#[btf_map(name = "sas")]
static SAS: HashMap<SecurityAssociationKey, SecurityAssociation, 64, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "vteps")]
static VTEPS: HashMap<VtepKey, Vtep, 64, NO_PREALLOC> = HashMap::new();
#[btf_map(name = "memberships")]
static MEMBERSHIPS: HashMap<MembershipKey, Membership, 64, NO_PREALLOC> = HashMap::new();
/// One entry per (reason, direction) that has occurred.
#[btf_map(name = "drops")]
static DROPS: PerCpuHashMap<CounterKey, PacketCount, 512> = PerCpuHashMap::new();
#[btf_map(name = "peer_stats")]
static PEER_STATS: PerCpuHashMap<PeerKey, PeerStats, 64, NO_PREALLOC> = PerCpuHashMap::new();
/// Declared without a value type: libbpf refuses a ring buffer that has one.
#[btf_map(name = "events")]
pub static EVENTS: RingBuf<(), 4096> = RingBuf::new();
/// What `events` has, with the packets, for the agent. Each ring buffer has one reader.
#[btf_map(name = "samples")]
pub static SAMPLES: RingBuf<(), 65_536> = RingBuf::new();
#[btf_map(name = "watch")]
static WATCH: Array<Watch, 1> = Array::new();
/// Every drop in the network that somebody watches.
#[btf_map(name = "captured")]
pub static CAPTURED: RingBuf<(), 262_144> = RingBuf::new();
#[btf_map(name = "counting")]
static COUNTING: Array<Counting, 1> = Array::new();
#[btf_map(name = "counted_packet")]
static COUNTED_PACKET: PerCpuArray<CountedPacket, 1> = PerCpuArray::new();
#[btf_map(name = "counted_flows")]
static COUNTED_FLOWS: HashMap<CountedFlowKey, CountedFlow, { CountedFlowKey::MOST }, NO_PREALLOC> =
    HashMap::new();
#[btf_map(name = "counted_pairs")]
static COUNTED_PAIRS: HashMap<
    CountedFlowKey,
    CountedFlow,
    { CountedFlowKey::MOST_PAIRS },
    NO_PREALLOC,
> = HashMap::new();

/// The configuration, if an agent of this ABI has written it.
#[inline(always)]
pub fn config() -> Option<&'static Config> {
    CONFIG
        .get(0)
        .filter(|config| config.abi_version == ABI_VERSION)
}

/// Whether connection tracking knows every slot and lane in which this node sends.
#[inline(always)]
pub fn has_flow_lease() -> bool {
    // SAFETY: the helper has no preconditions.
    FLOW_LEASE
        .get(0)
        .is_some_and(|lease| lease.until > unsafe { bpf_ktime_get_coarse_ns() })
}

/// Number of the state that the other maps are in. It is read before the first of them, so that an answer
/// from before a change never counts for the time after. 0 before an agent has set it: nothing is kept.
#[inline(always)]
pub fn generation() -> u64 {
    match GENERATION.get_ptr(0) {
        // SAFETY: a map value, aligned to eight bytes, which the agent writes as a whole.
        Some(generation) => unsafe { ptr::read_volatile(generation) },
        None => 0,
    }
}

macro_rules! per_cpu_entry {
    ($(#[$doc:meta])* $name:ident, $map:ident, $value:ty) => {
        $(#[$doc])*
        #[inline(always)]
        pub fn $name(slot: u32) -> Option<&'static mut $value> {
            // SAFETY: the pointer is to this CPU's value, programs do not preempt each other on a CPU, and
            // each asks for one entry of a map.
            $map.get_ptr_mut(slot).map(|entry| unsafe { &mut *entry })
        }
    };
}

per_cpu_entry!(sent_flow, SENT_FLOWS, SentFlow);
per_cpu_entry!(received_flow, RECEIVED_FLOWS, ReceivedFlow);
per_cpu_entry!(next_hop, NEXT_HOP_CACHE, NextHop);
per_cpu_entry!(translation, TRANSLATION, Translation);
per_cpu_entry!(counted_packet, COUNTED_PACKET, CountedPacket);

macro_rules! shared_entry {
    ($name:ident, $map:ident, $value:ty) => {
        #[inline(always)]
        pub fn $name(index: u32) -> Option<&'static mut $value> {
            // SAFETY: other processors write the entry, too. What decides whose it is, is read by volatile loads
            // and written atomically: see `service::table`.
            $map.get_ptr_mut(index).map(|entry| unsafe { &mut *entry })
        }
    };
}

shared_entry!(fragment, FIRST_FRAGMENTS, u64);
shared_entry!(connection_keys, CONNECTION_KEYS, ConnectionKeys);
shared_entry!(connection, CONNECTIONS, Connection);
shared_entry!(counting, COUNTING, Counting);

/// Returns a pointer to the value of `$key` in a hash map, after inserting `$initial` if the key is
/// missing. Returns `None` if the map is full.
macro_rules! get_or_insert {
    ($map:ident, $key:expr, $initial:expr) => {
        $map.get_ptr_mut($key).or_else(|| {
            // The insertion fails if another CPU was first. The second lookup then finds its entry.
            let _ = $map.insert($key, $initial, BPF_NOEXIST.into());
            $map.get_ptr_mut($key)
        })
    };
}

macro_rules! counted_entry {
    ($name:ident, $map:ident) => {
        /// The entry, which begins as `empty`; `None` if the map is full.
        #[inline(always)]
        pub fn $name(
            key: &CountedFlowKey,
            empty: &CountedFlow,
        ) -> Option<&'static mut CountedFlow> {
            let entry = get_or_insert!($map, key, empty);
            // SAFETY: other processors write the entry, too. Its counters are added to atomically, and nothing acts
            // upon the rest.
            entry.map(|entry| unsafe { &mut *entry })
        }
    };
}

counted_entry!(counted_flow, COUNTED_FLOWS);
counted_entry!(counted_pair, COUNTED_PAIRS);

/// Whether somebody looks at the flows.
#[inline(always)]
pub fn is_counting() -> bool {
    COUNTING.get(0).is_some_and(|counting| {
        // SAFETY: the helper has no preconditions.
        counting.until != 0 && counting.until > unsafe { bpf_ktime_get_coarse_ns() }
    })
}

/// Entries of `connections`.
#[inline(always)]
pub fn connection_capacity() -> u32 {
    // SAFETY: the reference is valid.
    unsafe { ptr::read_volatile(&CONNECTIONS_LENGTH) }
}

/// The count of a backend's connections, which begins with its first.
#[inline(always)]
pub fn backend_stats(key: &BackendStatsKey) -> Option<*mut u64> {
    get_or_insert!(BACKEND_STATS, key, 0)
}

macro_rules! lookup {
    ($(#[$doc:meta])* $name:ident, $map:ident, $key:ty => $value:ty) => {
        $(#[$doc])*
        #[inline(always)]
        pub fn $name(key: &$key) -> Option<&'static $value> {
            // SAFETY: programs only read the entry, within one run; a concurrent replacement can
            // show the old or the new entry, and `Peer::tx` is read with one load.
            unsafe { $map.get(key) }
        }
    };
}

lookup!(local_port, LOCAL_PORTS, LocalPortKey => LocalPort);
lookup!(network, NETWORKS, NetworkKey => Network);
lookup!(address, ADDRESSES, AddressKey => Address);
lookup!(endpoint, ENDPOINTS, EndpointKey => Endpoint);
lookup!(service, SERVICES, ServiceKey => Service);
lookup!(backend, BACKENDS, BackendKey => Ip);
lookup!(peer, PEERS, PeerKey => Peer);
lookup!(flood_target, FLOOD_LISTS, FloodKey => FloodTarget);
lookup!(security_association, SAS, SecurityAssociationKey => SecurityAssociation);
lookup!(vtep, VTEPS, VtepKey => Vtep);
lookup!(membership, MEMBERSHIPS, MembershipKey => Membership);

/// Who may send from an address: the endpoint that has it, else the one with the longest prefix of it. A
/// gateway answers for the services that its host serves.
#[inline(always)]
pub fn source_owner(first: AddressKey) -> Option<&'static Address> {
    let length = PrefixKey::WHOLE;
    let key = PrefixKey { length, first };
    let owner = address(&key.first).filter(|owner| owner.mac != SERVICE_MAC);
    // SAFETY: both are a `u32` and an `AddressKey` without padding, and `Key` needs no alignment.
    owner.or_else(|| PREFIXES.get(unsafe { &*(&raw const key).cast::<Key<_>>() }))
}

/// Whether somebody watches the drops of a network.
#[inline(always)]
pub fn is_watched(vni: u32) -> bool {
    // SAFETY: the helper has no preconditions.
    WATCH
        .get(0)
        .is_some_and(|watch| watch.vni == vni && watch.until > unsafe { bpf_ktime_get_coarse_ns() })
}

/// Counts a dropped packet.
#[inline(always)]
pub fn count_drop(key: &CounterKey, bytes: u64) {
    let count = match DROPS.get_ptr_mut(key) {
        Some(count) => count,
        None => {
            // Another CPU may have inserted meanwhile: either way the entry is there afterwards.
            let _ = DROPS.insert(
                key,
                PacketCount {
                    packets: 0,
                    bytes: 0,
                },
                0,
            );
            match DROPS.get_ptr_mut(key) {
                Some(count) => count,
                None => return,
            }
        }
    };
    // SAFETY: the pointer is to this CPU's value, and programs do not preempt each other on a CPU.
    unsafe {
        (*count).packets += 1;
        (*count).bytes += bytes;
    }
}

/// Counts a frame sent to a peer.
#[inline(always)]
pub fn count_tx(peer: u32, bytes: u32) {
    if let Some(stats) = PEER_STATS.get_ptr_mut(PeerKey { peer }) {
        // SAFETY: as in `count_drop`.
        unsafe {
            (*stats).tx_packets += 1;
            (*stats).tx_bytes += u64::from(bytes);
        }
    }
}

/// Hands a packet in XDP to a processor; one that the agent has not opened leaves it here. Returns the verdict.
#[inline(always)]
pub fn redirect_to_cpu(cpu: u32) -> u32 {
    let redirected = CPU_MAP.redirect(cpu, u64::from(XDP_PASS));
    redirected.unwrap_or_else(|verdict| verdict)
}

/// Counts what this processor has got from IPsec.
#[inline(always)]
pub fn count_decrypted(bytes: u32) {
    if let Some(count) = DECRYPTED.get_ptr_mut(0) {
        // SAFETY: as in `count_drop`.
        unsafe {
            (*count).packets += 1;
            (*count).bytes += u64::from(bytes);
        }
    }
}

/// Counts a frame accepted from a peer.
#[inline(always)]
pub fn count_rx(peer: u32, bytes: u32) {
    if let Some(stats) = PEER_STATS.get_ptr_mut(PeerKey { peer }) {
        // SAFETY: as in `count_drop`.
        unsafe {
            (*stats).rx_packets += 1;
            (*stats).rx_bytes += u64::from(bytes);
        }
    }
}
