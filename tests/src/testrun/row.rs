//! One test case for a BPF program: its input and all of its expected results.

use overlay_ebpf::abi::{Direction, DropReason, program};

use super::fixture::{MapFixture, device};

/// The verdict of a BPF program, independent of whether it is a TC or an XDP program.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The packet continues to the network stack (`TC_ACT_UNSPEC` or `XDP_PASS`).
    Pass,
    Drop,
    /// `TC_ACT_REDIRECT` or `XDP_REDIRECT`. A test run reports the redirect but does not perform
    /// it.
    Redirect,
}

impl Verdict {
    /// Returns the numeric code of this verdict for the BPF program called `name`.
    pub fn return_code(self, name: &str) -> u32 {
        let is_xdp = name == program::UNDERLAY_RX_XDP;
        match (self, is_xdp) {
            (Self::Pass, false) => u32::MAX,
            (Self::Drop, false) | (Self::Pass, true) => 2,
            (Self::Redirect, false) => 7,
            (Self::Drop, true) => 1,
            (Self::Redirect, true) => 4,
        }
    }
}

/// An expected increase of a peer's counters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerTraffic {
    Sent { peer: u32, bytes: u64 },
    Received { peer: u32, bytes: u64 },
}

#[derive(Debug, Clone)]
pub struct Row {
    /// A sentence that describes the case in failure messages.
    pub name: String,
    pub program: &'static str,
    pub fixture: MapFixture,

    pub packet: Vec<u8>,
    /// The device on which the program sees the packet.
    pub ifindex: u32,
    pub mark: u32,
    /// The value of `skb->tc_index` before the run. The BPF programs use this tag to record a
    /// packet's origin.
    pub origin: u16,
    /// The tag control information of a VLAN tag in the skb's metadata.
    pub vlan: Option<u16>,
    pub gso_size: u32,
    pub gso_segs: u32,

    pub verdict: Verdict,
    /// The expected packet after the run, or `None` if it must be unchanged.
    pub bytes: Option<Vec<u8>>,
    pub mark_out: u32,
    pub origin_out: u16,
    /// The single drop that must be counted, if any.
    pub drop: Option<(DropReason, Direction)>,
    /// The expected packet at the time of the drop, or `None` if it is the input packet.
    pub dropped: Option<Vec<u8>>,
    /// Whether the drop must emit a record in `events`. Only drops that generate a reply emit none.
    pub event: bool,
    pub traffic: Vec<PeerTraffic>,
    /// Whether the test case is skipped on kernels before Linux 6.3, which lack
    /// `BPF_F_ADJ_ROOM_DECAP_L3_*`.
    pub needs_decap_l3: bool,
    /// The exact frames that the capture devices must receive, in order. `None` disables the
    /// capture.
    pub captured: Option<Vec<(u32, Vec<u8>)>>,
}

/// Returns a test case that expects its packet to pass unchanged, on the device to which `program`
/// is normally attached.
pub fn row(name: impl Into<String>, program: &'static str) -> Row {
    let ifindex = match program {
        program::ENDPOINT_TX => device::A,
        program::REENTRY => device::REENTRY,
        program::DECRYPTED_RX => device::XFRM,
        program::SINK => device::HOP,
        _ => device::UNDERLAY,
    };
    Row {
        name: name.into(),
        program,
        fixture: MapFixture::default(),
        packet: Vec::new(),
        ifindex,
        mark: 0,
        origin: 0,
        vlan: None,
        gso_size: 0,
        gso_segs: 0,
        verdict: Verdict::Pass,
        bytes: None,
        mark_out: 0,
        origin_out: 0,
        drop: None,
        dropped: None,
        event: true,
        traffic: Vec::new(),
        captured: None,
        needs_decap_l3: false,
    }
}

/// Returns the direction under which the BPF program called `name` counts its drops.
pub fn direction(name: &str) -> Direction {
    match name {
        program::ENDPOINT_TX => Direction::FromEndpoint,
        program::UNDERLAY_AUDIT | program::UNDERLAY_AUDIT_L3 => Direction::ToUnderlay,
        program::UNDERLAY_RX | program::UNDERLAY_RX_XDP => Direction::FromUnderlay,
        program::DECRYPTED_RX => Direction::FromIpsec,
        _ => Direction::Internal,
    }
}

impl Row {
    pub fn packet(mut self, packet: impl Into<Vec<u8>>) -> Self {
        self.packet = packet.into();
        self
    }

    /// Modifies the contents of the BPF maps for this test case.
    pub fn with_maps(mut self, change: impl FnOnce(&mut MapFixture)) -> Self {
        change(&mut self.fixture);
        self
    }

    pub fn on_device(mut self, ifindex: u32) -> Self {
        self.ifindex = ifindex;
        self
    }

    /// Sets the input mark and origin tag, and expects the program to leave them unchanged.
    pub fn marked(mut self, mark: u32, origin: u16) -> Self {
        (self.mark, self.origin) = (mark, origin);
        (self.mark_out, self.origin_out) = (mark, origin);
        self
    }

    pub fn vlan_metadata(mut self, tci: u16) -> Self {
        self.vlan = Some(tci);
        self
    }

    pub fn gso(mut self, size: u32, segs: u32) -> Self {
        (self.gso_size, self.gso_segs) = (size, segs);
        self
    }

    pub fn passes(mut self) -> Self {
        self.verdict = Verdict::Pass;
        self
    }

    pub fn drops(mut self, reason: DropReason) -> Self {
        self.verdict = Verdict::Drop;
        self.drop = Some((reason, direction(self.program)));
        self
    }

    /// Expects the program to have rewritten the packet to `bytes` before dropping it.
    pub fn dropped_as(mut self, bytes: impl Into<Vec<u8>>) -> Self {
        let bytes = bytes.into();
        self.dropped = Some(bytes.clone());
        self.bytes(bytes)
    }

    /// Expects the drop to emit no event.
    pub fn without_event(mut self) -> Self {
        self.event = false;
        self
    }

    pub fn needs_decap_l3(mut self) -> Self {
        self.needs_decap_l3 = true;
        self
    }

    /// Expects a drop verdict without a counted drop, because the program has sent clones of the
    /// packet instead.
    pub fn consumed(mut self) -> Self {
        self.verdict = Verdict::Drop;
        self
    }

    /// Expects a redirect, with the packet rewritten to `bytes`.
    pub fn redirects(mut self, bytes: impl Into<Vec<u8>>) -> Self {
        self.verdict = Verdict::Redirect;
        self.bytes = Some(bytes.into());
        self
    }

    /// Expects the packet to be counted as dropped and rewritten into the reply `bytes`, without a
    /// drop event.
    pub fn replies(self, reason: DropReason, bytes: impl Into<Vec<u8>>) -> Self {
        self.drops(reason).redirects(bytes).without_event()
    }

    /// Expects the packet to equal `bytes` after the run, whatever the verdict.
    pub fn bytes(mut self, bytes: impl Into<Vec<u8>>) -> Self {
        self.bytes = Some(bytes.into());
        self
    }

    /// Expects this mark and origin tag after the run.
    pub fn leaves_marked(mut self, mark: u32, origin: u16) -> Self {
        (self.mark_out, self.origin_out) = (mark, origin);
        self
    }

    pub fn sent(mut self, peer: u32, bytes: usize) -> Self {
        let bytes = bytes as u64;
        self.traffic.push(PeerTraffic::Sent { peer, bytes });
        self
    }

    pub fn received(mut self, peer: u32, bytes: usize) -> Self {
        let bytes = bytes as u64;
        self.traffic.push(PeerTraffic::Received { peer, bytes });
        self
    }

    /// Expects the capture devices to receive exactly `frames`, each given with its ifindex.
    pub fn captured(mut self, frames: Vec<(u32, Vec<u8>)>) -> Self {
        self.captured = Some(frames);
        self
    }
}
