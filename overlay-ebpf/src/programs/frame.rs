//! Bounds-checked access to packet bytes. No other module turns packet pointers into references.

use core::{mem::MaybeUninit, ptr};

use aya_ebpf::{
    EbpfContext as _,
    bindings::bpf_xfrm_state,
    helpers::{bpf_skb_get_xfrm_state, bpf_xdp_get_buff_len},
    programs::{TcContext, XdpContext},
};

use super::subprog::opaque;

/// A packet that a program can read in place: an skb or an XDP buffer.
pub trait Frame {
    fn start(&self) -> usize;
    fn end(&self) -> usize;

    /// Returns the `N` bytes at `offset`, or `None` if they are outside the packet's linear part.
    /// Call [`make_linear`] first if the packet may be an skb with paged data.
    #[inline(always)]
    fn bytes<const N: usize>(&self, offset: usize) -> Option<&[u8; N]> {
        let start = self.start();
        if start + offset + N > self.end() {
            return None;
        }
        // SAFETY: the range was checked against the end of the packet above, as the verifier also
        // requires, and byte arrays need no alignment. Callers stop using the reference before they
        // call a helper that can move the packet.
        Some(unsafe { &*((start + offset) as *const [u8; N]) })
    }
}

impl Frame for TcContext {
    #[inline(always)]
    fn start(&self) -> usize {
        self.data()
    }

    #[inline(always)]
    fn end(&self) -> usize {
        self.data_end()
    }
}

impl Frame for XdpContext {
    #[inline(always)]
    fn start(&self) -> usize {
        self.data()
    }

    #[inline(always)]
    fn end(&self) -> usize {
        self.data_end()
    }
}

/// The part of a packet from an offset that is only known at run time. One copy of the code then
/// serves all offsets. A helper call that can move the packet invalidates the value.
#[derive(Clone, Copy)]
pub struct Tail {
    start: usize,
    end: usize,
}

impl Tail {
    /// `offset` must be even, and the verifier must know a bound for it.
    #[inline(always)]
    pub fn new(frame: &impl Frame, offset: usize) -> Self {
        // The verifier accepts an access only if the bounds check used the same sum.
        let start = opaque((frame.start() + offset) as u64) as usize;
        Self {
            start,
            end: frame.end(),
        }
    }
}

impl Frame for Tail {
    #[inline(always)]
    fn start(&self) -> usize {
        self.start
    }

    #[inline(always)]
    fn end(&self) -> usize {
        self.end
    }
}

/// Pulls the first `length` bytes, or the whole packet if it is shorter, into the skb's linear
/// part.
#[inline(always)]
pub fn make_linear(ctx: &TcContext, length: usize) {
    // The second test avoids the helper call for short packets, such as TCP acknowledgments.
    if ctx.data() + length > ctx.data_end() && ctx.data_end() - ctx.data() != ctx.len() as usize {
        let pull_len = (ctx.len() as usize).min(length);
        // On failure, the linear part is unchanged, and later reads fail their own bounds checks.
        let _ = ctx.pull_data(pull_len as u32);
    }
}

/// Writes `bytes` at `offset`. Returns `false` if the range is outside the packet's linear part.
///
/// Writing directly into the packet saves BPF stack, which is limited to 512 bytes per call chain.
#[inline(always)]
pub fn store<const N: usize>(ctx: &TcContext, offset: usize, bytes: &[u8; N]) -> bool {
    let start = ctx.data();
    if start + offset + N > ctx.data_end() {
        return false;
    }
    // SAFETY: the range was checked against the end of the packet above. The verifier makes the
    // kernel unshare the skb's header for programs that write to it. No other reference into the
    // packet is live.
    unsafe { *((start + offset) as *mut [u8; N]) = *bytes };
    true
}

/// Writes 16-bit words, in memory order, at the even `offset`. Returns `false` if the range is
/// outside the packet's linear part.
#[inline(always)]
pub fn store_words<const N: usize>(frame: &impl Frame, offset: usize, words: [u16; N]) -> bool {
    let start = frame.start();
    if start + offset + 2 * N > frame.end() {
        return false;
    }
    // SAFETY: the range is checked and exclusive, as in `store`. The address is aligned: `offset`
    // is even, and so is the start of the frame, because drivers align either the frame or the IP
    // header that follows its 14-byte Ethernet header.
    unsafe { *((start + offset) as *mut [u16; N]) = words };
    true
}

/// Like [`store_words`], but copies from a reference. Copying word by word needs only one
/// register.
#[inline(always)]
pub fn copy_words<const N: usize>(ctx: &TcContext, offset: usize, words: &[u16; N]) -> bool {
    let start = ctx.data();
    if start + offset + 2 * N > ctx.data_end() {
        return false;
    }
    let to = (start + offset) as *mut u16;
    for (n, word) in words.iter().enumerate() {
        // SAFETY: the range was checked above, and it is 2-byte aligned (see `store_words`).
        unsafe { to.add(n).write_volatile(ptr::read_volatile(word)) };
    }
    true
}

/// Returns the `N` 16-bit words at the even `offset`, or `None` if they are outside the packet's
/// linear part.
#[inline(always)]
pub fn words<const N: usize>(frame: &impl Frame, offset: usize) -> Option<&[u16; N]> {
    let start = frame.start();
    if start + offset + 2 * N > frame.end() {
        return None;
    }
    // SAFETY: the range was checked above (see `Frame::bytes`), and it is 2-byte aligned (see
    // `store_words`).
    Some(unsafe { &*((start + offset) as *const [u16; N]) })
}

/// Moves the packet's first `N` 16-bit words by the even distance `by` towards its end. Returns
/// `false` if the destination is outside the packet's linear part.
#[inline(always)]
pub fn advance_words<const N: usize>(frame: &impl Frame, by: usize) -> bool {
    let start = frame.start();
    if start + by + 2 * N > frame.end() {
        return false;
    }
    let (source, copy) = (start as *const u16, (start + by) as *mut u16);
    for word in (0..N).rev() {
        // SAFETY: both ranges were checked above, and are 2-byte aligned (see `store_words`).
        unsafe { ptr::write_volatile(copy.add(word), ptr::read_volatile(source.add(word))) };
    }
    true
}

/// Copies an Ethernet header within the packet, from offset `from` to offset `to`. Both offsets
/// must be even, and the ranges must not overlap. Returns `false` if a range is outside the
/// packet's linear part.
#[inline(always)]
pub fn copy_ethernet(ctx: &TcContext, from: usize, to: usize) -> bool {
    let start = ctx.data();
    // Check each offset separately. The verifier of Linux 7.3 merges paths that have two different
    // offsets. If the merge loses a bound, it verifies the whole program 16 times.
    if start + from + 14 > ctx.data_end() || start + to + 14 > ctx.data_end() {
        return false;
    }
    let (source, copy) = ((start + from) as *const u16, (start + to) as *mut u16);
    // SAFETY: both ranges were checked above, are 2-byte aligned (see `store_words`), and do not
    // overlap.
    unsafe {
        // Copying word by word needs only one register.
        for word in 0..7 {
            ptr::write_volatile(copy.add(word), ptr::read_volatile(source.add(word)));
        }
    }
    true
}

/// Accessors for the fields of `struct __sk_buff` that the programs need besides the packet's
/// length and data.
pub trait SkBuffFields {
    fn ifindex(&self) -> u32;
    /// The Ethertype in `skb->protocol`, in host byte order.
    fn protocol(&self) -> u16;
    fn has_vlan_tag(&self) -> bool;
    /// The 12-bit VLAN ID. It is valid only if the packet has a tag.
    fn vlan_id(&self) -> u32;
    /// Payload bytes per segment of a GSO packet, or 0 for other packets.
    fn gso_size(&self) -> u32;
    fn gso_segs(&self) -> u32;
    fn hash(&self) -> u32;
    fn ingress_ifindex(&self) -> u32;
    fn queue_mapping(&self) -> u16;
    fn tc_index(&self) -> u16;
    fn set_tc_index(&self, value: u16);
    fn mark(&self) -> u32;
    /// Whether a socket on this host sent the packet. A packet that arrived through a device,
    /// including a container's, loses its socket before it is routed (`ip_rcv_core` in
    /// net/ipv4/ip_input.c).
    fn is_from_socket(&self) -> bool;
}

impl SkBuffFields for TcContext {
    #[inline(always)]
    fn ifindex(&self) -> u32 {
        // SAFETY: `skb` is the program's context.
        unsafe { (*self.skb.skb).ifindex }
    }

    #[inline(always)]
    fn protocol(&self) -> u16 {
        // SAFETY: `skb` is the program's context.
        u16::from_be(unsafe { (*self.skb.skb).protocol } as u16)
    }

    #[inline(always)]
    fn has_vlan_tag(&self) -> bool {
        // SAFETY: `skb` is the program's context.
        unsafe { (*self.skb.skb).vlan_present != 0 }
    }

    #[inline(always)]
    fn vlan_id(&self) -> u32 {
        // SAFETY: `skb` is the program's context.
        unsafe { (*self.skb.skb).vlan_tci & 0xfff }
    }

    #[inline(always)]
    fn gso_size(&self) -> u32 {
        // SAFETY: `skb` is the program's context.
        unsafe { (*self.skb.skb).gso_size }
    }

    #[inline(always)]
    fn gso_segs(&self) -> u32 {
        // SAFETY: `skb` is the program's context.
        unsafe { (*self.skb.skb).gso_segs }
    }

    #[inline(always)]
    fn hash(&self) -> u32 {
        // SAFETY: `skb` is the program's context.
        unsafe { (*self.skb.skb).hash }
    }

    #[inline(always)]
    fn ingress_ifindex(&self) -> u32 {
        // SAFETY: `skb` is the program's context.
        unsafe { (*self.skb.skb).ingress_ifindex }
    }

    #[inline(always)]
    fn queue_mapping(&self) -> u16 {
        // SAFETY: `skb` is the program's context.
        unsafe { (*self.skb.skb).queue_mapping as u16 }
    }

    #[inline(always)]
    fn tc_index(&self) -> u16 {
        // SAFETY: `skb` is the program's context.
        unsafe { (*self.skb.skb).tc_index as u16 }
    }

    #[inline(always)]
    fn set_tc_index(&self, value: u16) {
        // SAFETY: `skb` is the program's context, and TC programs may write `tc_index`.
        unsafe { (*self.skb.skb).tc_index = u32::from(value) }
    }

    #[inline(always)]
    fn mark(&self) -> u32 {
        // SAFETY: `skb` is the program's context.
        unsafe { (*self.skb.skb).mark }
    }

    #[inline(always)]
    fn is_from_socket(&self) -> bool {
        // SAFETY: `skb` is the program's context. The socket pointer is only compared, never
        // dereferenced.
        !unsafe { (*self.skb.skb).__bindgen_anon_2.sk }.is_null()
    }
}

/// Returns whether an SA has decrypted the packet or is about to encrypt it, and that SA's SPI. With
/// an `Option`, LLVM would copy the uninitialized value of `None`, which the verifier rejects.
#[inline(always)]
pub fn xfrm_spi(ctx: &TcContext) -> (bool, u32) {
    let mut uninit = MaybeUninit::uninit();
    // SAFETY: an all-zero `bpf_xfrm_state` is valid.
    let state: &mut bpf_xfrm_state = unsafe { super::words::clear(&mut uninit) };
    // SAFETY: the context pointer comes from the kernel, and `state` is writable for the given
    // size.
    let found = unsafe {
        bpf_skb_get_xfrm_state(
            ctx.skb.skb,
            0,
            ptr::from_mut(state),
            size_of::<bpf_xfrm_state>() as u32,
            0,
        )
    };
    (found >= 0, u32::from_be(state.spi))
}

/// Length of an XDP packet in bytes, including all fragments of a multi-buffer packet.
#[inline(always)]
pub fn xdp_length(ctx: &XdpContext) -> u32 {
    // SAFETY: the context pointer is the one that the kernel passed to this program.
    unsafe { bpf_xdp_get_buff_len(ctx.as_ptr().cast()) as u32 }
}

/// Returns how many bytes of a packet fit into a buffer of `ROOM` bytes. For an empty packet, the
/// result is `ROOM`, and the load fails.
#[inline(always)]
pub fn load_len<const ROOM: usize>(packet_len: u32) -> u32 {
    const { assert!(ROOM.is_power_of_two()) };
    // The mask proves to the verifier that the length is not 0. Before Linux 6.2, it cannot infer
    // that from a comparison.
    (packet_len.min(ROOM as u32).wrapping_sub(1) & (ROOM as u32 - 1)) + 1
}
