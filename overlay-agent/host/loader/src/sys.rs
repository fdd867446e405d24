//! Raw wrappers for the bpf(2) commands that aya does not expose in the required form. In
//! particular, they create and query links by ifindex, without aya's silent fallback to a netlink
//! attachment that is removed when the process exits.
//!
//! The structs mirror `union bpf_attr` and `struct bpf_link_info` in include/uapi/linux/bpf.h. The
//! kernel accepts any prefix of these types and treats the remaining fields as zero.

use std::{
    ffi::{CStr, CString},
    io,
    os::{
        fd::{AsFd as _, AsRawFd, BorrowedFd, FromRawFd as _, OwnedFd, RawFd},
        unix::ffi::OsStrExt as _,
    },
    path::Path,
};

use aya_obj::generated::{
    BPF_F_BEFORE, BPF_F_NO_PREALLOC, XDP_FLAGS_DRV_MODE, XDP_FLAGS_SKB_MODE, bpf_attach_type,
    bpf_cmd, bpf_link_type, bpf_map_type, bpf_prog_type,
};
use bytemuck::{Pod, Zeroable};

use super::hook::{Hook, XdpMode};

/// Maximum number of programs in one TCX chain (`BPF_MPROG_MAX`).
const MPROG_MAX: usize = 64;

/// Invokes bpf(2).
///
/// # Safety
///
/// Every pointer in `attr` must be valid for the reads or writes that the command performs, up to
/// the length given in `attr`.
unsafe fn bpf<A: Pod>(command: bpf_cmd, attr: &mut A) -> io::Result<libc::c_int> {
    // SAFETY: `attr` is valid for its size, and the caller guarantees that the pointers in it are
    // valid.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command as libc::c_long,
            std::ptr::from_mut(attr),
            size_of::<A>(),
        )
    };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result as libc::c_int)
    }
}

/// Invokes bpf(2) and takes ownership of the returned file descriptor.
///
/// # Safety
///
/// The requirements of [`bpf`] apply, and the command must return a new file descriptor.
unsafe fn bpf_fd<A: Pod>(command: bpf_cmd, attr: &mut A) -> io::Result<OwnedFd> {
    // SAFETY: the caller guarantees that the pointers in `attr` are valid and that the command
    // returns a new file descriptor.
    unsafe { bpf(command, attr).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

fn fd_number(fd: BorrowedFd<'_>) -> u32 {
    // A valid file descriptor is never negative.
    fd.as_raw_fd().unsigned_abs()
}

/// Attributes of BPF_OBJ_PIN and BPF_OBJ_GET.
#[repr(C)]
#[derive(Clone, Copy, Pod, Zeroable)]
struct ObjectAttr {
    pathname: u64,
    bpf_fd: u32,
    file_flags: u32,
}

/// Opens a pinned BPF object (`BPF_OBJ_GET`).
pub(super) fn object_get(path: &Path) -> io::Result<OwnedFd> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut attr = ObjectAttr {
        pathname: path.as_ptr() as u64,
        ..ObjectAttr::zeroed()
    };
    // SAFETY: `path` is a C string that outlives the call; BPF_OBJ_GET returns a descriptor.
    unsafe { bpf_fd(bpf_cmd::BPF_OBJ_GET, &mut attr) }
}

/// Pins a BPF object at `path` (`BPF_OBJ_PIN`).
pub(super) fn object_pin(fd: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
    let path = CString::new(path.as_os_str().as_bytes())?;
    let mut attr = ObjectAttr {
        pathname: path.as_ptr() as u64,
        bpf_fd: fd_number(fd),
        file_flags: 0,
    };
    // SAFETY: `path` is a C string that outlives the call.
    unsafe { bpf(bpf_cmd::BPF_OBJ_PIN, &mut attr) }.map(drop)
}

/// Fills `info` with the leading fields of the object's `bpf_*_info` struct.
fn object_info<I: Pod>(object: BorrowedFd<'_>, info: &mut I) -> io::Result<()> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Attr {
        bpf_fd: u32,
        info_len: u32,
        info: u64,
    }
    let mut attr = Attr {
        bpf_fd: fd_number(object),
        info_len: size_of::<I>() as u32,
        info: std::ptr::from_mut(info) as u64,
    };
    // SAFETY: `info` is writable for `info_len` bytes and outlives the call. `I` is `Pod`, so any
    // bytes are a valid value.
    unsafe { bpf(bpf_cmd::BPF_OBJ_GET_INFO_BY_FD, &mut attr) }.map(drop)
}

/// Removes an entry from a hash map and returns its value, in one step
/// (`BPF_MAP_LOOKUP_AND_DELETE_ELEM`). Returns `None` if the map has no such entry.
pub(super) fn take_entry<const KS: usize, const VS: usize>(
    map: BorrowedFd<'_>,
    key: &[u8; KS],
) -> io::Result<Option<[u8; VS]>> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Attr {
        map_fd: u32,
        padding: u32,
        key: u64,
        value: u64,
    }
    let mut info = MapInfo::zeroed();
    object_info(map, &mut info)?;
    if info.kind != bpf_map_type::BPF_MAP_TYPE_HASH as u32
        || (info.key_size as usize, info.value_size as usize) != (KS, VS)
    {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut value = [0_u8; VS];
    let mut attr = Attr {
        map_fd: fd_number(map),
        padding: 0,
        key: key.as_ptr() as u64,
        value: value.as_mut_ptr() as u64,
    };
    // SAFETY: `key` is readable and `value` is writable for the sizes that were checked against the
    // map above. Both outlive the call.
    match unsafe { bpf(bpf_cmd::BPF_MAP_LOOKUP_AND_DELETE_ELEM, &mut attr) } {
        Ok(_) => Ok(Some(value)),
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns whether the program was JIT-compiled rather than being interpreted.
pub(super) fn is_jited(program: BorrowedFd<'_>) -> io::Result<bool> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Info {
        kind: u32,
        id: u32,
        tag: [u8; 8],
        /// Size of the JIT-compiled machine code in bytes.
        jited_prog_len: u32,
        xlated_prog_len: u32,
    }
    let mut info = Info::zeroed();
    object_info(program, &mut info)?;
    Ok(info.jited_prog_len > 0)
}

/// The program and attach point of a BPF link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LinkInfo {
    pub(super) id: u32,
    pub(super) program: u32,
    /// The device's ifindex, or 0 if the device was deleted.
    pub(super) ifindex: u32,
    /// A value of the kernel's `enum bpf_attach_type`.
    pub(super) attach_type: u32,
}

/// Queries an XDP, TCX or netkit link. Returns `None` for other link types.
pub(super) fn link_info(link: BorrowedFd<'_>) -> io::Result<Option<LinkInfo>> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Info {
        kind: u32,
        id: u32,
        program: u32,
        padding: u32,
        /// The first field of the union members `xdp`, `tcx` and `netkit`. Only `tcx` and `netkit`
        /// also have an `attach_type`.
        ifindex: u32,
        attach_type: u32,
        rest: [u32; 10],
    }
    let mut info = Info::zeroed();
    object_info(link, &mut info)?;
    let supported = [
        bpf_link_type::BPF_LINK_TYPE_XDP as u32,
        bpf_link_type::BPF_LINK_TYPE_TCX as u32,
        bpf_link_type::BPF_LINK_TYPE_NETKIT as u32,
    ];
    Ok(supported.contains(&info.kind).then_some(LinkInfo {
        id: info.id,
        program: info.program,
        ifindex: info.ifindex,
        attach_type: info.attach_type,
    }))
}

pub(super) const fn attach_type(hook: Hook) -> u32 {
    (match hook {
        Hook::TcIngress => bpf_attach_type::BPF_TCX_INGRESS,
        Hook::TcEgress => bpf_attach_type::BPF_TCX_EGRESS,
        Hook::Netkit => bpf_attach_type::BPF_NETKIT_PEER,
        Hook::Xdp(_) => bpf_attach_type::BPF_XDP,
    }) as u32
}

/// Attaches a program through a new BPF link. TCX and netkit links are inserted **first** in their
/// chain.
pub(super) fn link_create(
    program: BorrowedFd<'_>,
    ifindex: u32,
    hook: Hook,
) -> io::Result<OwnedFd> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Attr {
        prog_fd: u32,
        target_ifindex: u32,
        attach_type: u32,
        flags: u32,
        relative_id: u32,
        padding: u32,
        expected_revision: u64,
    }
    let mut attr = Attr {
        prog_fd: fd_number(program),
        target_ifindex: ifindex,
        attach_type: attach_type(hook),
        flags: match hook {
            Hook::TcIngress | Hook::TcEgress | Hook::Netkit => BPF_F_BEFORE,
            Hook::Xdp(XdpMode::Native) => XDP_FLAGS_DRV_MODE,
            Hook::Xdp(XdpMode::Generic) => XDP_FLAGS_SKB_MODE,
        },
        ..Attr::zeroed()
    };
    // SAFETY: `attr` contains no pointers, and `BPF_LINK_CREATE` returns a new descriptor.
    unsafe { bpf_fd(bpf_cmd::BPF_LINK_CREATE, &mut attr) }
}

/// Replaces the program of a link, atomically.
pub(super) fn link_update(link: BorrowedFd<'_>, program: BorrowedFd<'_>) -> io::Result<()> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Attr {
        link_fd: u32,
        new_prog_fd: u32,
        flags: u32,
        old_prog_fd: u32,
    }
    let mut attr = Attr {
        link_fd: fd_number(link),
        new_prog_fd: fd_number(program),
        ..Attr::zeroed()
    };
    // SAFETY: `attr` contains no pointers.
    unsafe { bpf(bpf_cmd::BPF_LINK_UPDATE, &mut attr) }.map(drop)
}

/// Detaches a link, even if other processes hold a reference to it.
pub(super) fn link_detach(link: BorrowedFd<'_>) -> io::Result<()> {
    let mut link_fd = fd_number(link);
    // SAFETY: the attribute is only a descriptor number and contains no pointers.
    unsafe { bpf(bpf_cmd::BPF_LINK_DETACH, &mut link_fd) }.map(drop)
}

/// The program ID and link ID of one entry in a TCX or netkit chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ChainEntry {
    pub(super) program: u32,
    /// 0 for a program attached without a link.
    pub(super) link: u32,
}

/// Returns the programs attached to a device with this attach type, in execution order.
pub(super) fn query_chain(ifindex: u32, attach_type: u32) -> io::Result<Vec<ChainEntry>> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Attr {
        target_ifindex: u32,
        attach_type: u32,
        query_flags: u32,
        attach_flags: u32,
        prog_ids: u64,
        count: u32,
        padding: u32,
        prog_attach_flags: u64,
        link_ids: u64,
        link_attach_flags: u64,
        revision: u64,
    }
    let mut programs = [0u32; MPROG_MAX];
    let mut links = [0u32; MPROG_MAX];
    let mut attr = Attr {
        target_ifindex: ifindex,
        attach_type,
        prog_ids: programs.as_mut_ptr() as u64,
        count: MPROG_MAX as u32,
        link_ids: links.as_mut_ptr() as u64,
        ..Attr::zeroed()
    };
    // SAFETY: both arrays are writable for `count` elements and outlive the call.
    unsafe { bpf(bpf_cmd::BPF_PROG_QUERY, &mut attr) }?;
    Ok(programs
        .into_iter()
        .zip(links)
        .take(attr.count as usize)
        .map(|(program, link)| ChainEntry { program, link })
        .collect())
}

/// Attributes of the commands that access one map element (`union bpf_attr`,
/// include/uapi/linux/bpf.h).
#[repr(C)]
#[derive(Clone, Copy, Pod, Zeroable)]
struct MapElement {
    map_fd: u32,
    padding: u32,
    /// Pointer to the key.
    key: u64,
    /// Pointer to the value.
    value: u64,
    flags: u64,
}

/// The leading fields of `struct bpf_map_info`.
#[repr(C)]
#[derive(Clone, Copy, Pod, Zeroable)]
struct MapInfo {
    kind: u32,
    id: u32,
    key_size: u32,
    value_size: u32,
    max_entries: u32,
    flags: u32,
}

/// An array, or a hash map or trie that allocates its entries on demand. Its entries are plain bytes.
#[derive(Debug)]
pub(super) struct RawMap {
    fd: OwnedFd,
    is_array: bool,
    capacity: usize,
    key_len: usize,
    value_len: usize,
}

impl RawMap {
    /// Fails for any other kind of map.
    pub(super) fn new(fd: OwnedFd) -> io::Result<Self> {
        let mut info = MapInfo::zeroed();
        object_info(fd.as_fd(), &mut info)?;
        let is = |kind: bpf_map_type| info.kind == kind as u32;
        let is_array = is(bpf_map_type::BPF_MAP_TYPE_ARRAY);
        let is_sparse = info.flags & BPF_F_NO_PREALLOC != 0
            && (is(bpf_map_type::BPF_MAP_TYPE_HASH) || is(bpf_map_type::BPF_MAP_TYPE_LPM_TRIE));
        if !is_array && !is_sparse {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        Ok(Self {
            fd,
            is_array,
            capacity: info.max_entries as usize,
            key_len: info.key_size as usize,
            value_len: info.value_size as usize,
        })
    }

    pub(super) const fn is_array(&self) -> bool {
        self.is_array
    }

    /// Returns each key, followed by its value. May fail if the map changes meanwhile.
    pub(super) fn entries(&self) -> io::Result<Vec<u8>> {
        let (mut entries, mut previous) = (Vec::new(), None);
        for _ in 0..=self.capacity {
            let (mut key, mut value) = (vec![0; self.key_len], vec![0; self.value_len]);
            match self.next_key(previous.as_deref(), &mut key) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(entries),
                result => result.and_then(|()| self.lookup(&key, &mut value))?,
            }
            entries.extend(key.iter().chain(&value));
            previous = Some(key);
        }
        Err(io::ErrorKind::Interrupted.into())
    }

    /// Returns whether each key in a result of [`Self::entries`] still has its value.
    pub(super) fn has_entries(&self, entries: &[u8]) -> bool {
        let mut found = vec![0; self.value_len.min(entries.len())];
        (entries.chunks_exact(self.key_len + self.value_len)).all(|entry| {
            let (key, value) = entry.split_at(self.key_len);
            self.lookup(key, &mut found).is_ok() && found == value
        })
    }

    fn lookup(&self, key: &[u8], value: &mut [u8]) -> io::Result<()> {
        assert!((key.len(), value.len()) == (self.key_len, self.value_len));
        let mut attr = MapElement {
            map_fd: fd_number(self.fd.as_fd()),
            key: key.as_ptr() as u64,
            value: value.as_mut_ptr() as u64,
            ..MapElement::zeroed()
        };
        // SAFETY: the buffers have the map's sizes, and the map has one value for each key.
        unsafe { bpf(bpf_cmd::BPF_MAP_LOOKUP_ELEM, &mut attr) }.map(drop)
    }

    fn next_key(&self, previous: Option<&[u8]>, next: &mut [u8]) -> io::Result<()> {
        assert!(next.len() == self.key_len && previous.is_none_or(|it| it.len() == self.key_len));
        let mut attr = MapElement {
            map_fd: fd_number(self.fd.as_fd()),
            key: previous.map_or(0, |it| it.as_ptr() as u64),
            value: next.as_mut_ptr() as u64,
            ..MapElement::zeroed()
        };
        // SAFETY: both buffers have the map's key size.
        unsafe { bpf(bpf_cmd::BPF_MAP_GET_NEXT_KEY, &mut attr) }.map(drop)
    }
}

impl AsRawFd for RawMap {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

/// Reads an entry of an array map; `value` must have the map's value size.
pub(super) fn array_read(map: BorrowedFd<'_>, index: u32, value: &mut [u8]) -> io::Result<()> {
    let mut info = MapInfo::zeroed();
    object_info(map, &mut info)?;
    if info.kind != bpf_map_type::BPF_MAP_TYPE_ARRAY as u32
        || info.value_size as usize != value.len()
    {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut attr = MapElement {
        map_fd: fd_number(map),
        key: std::ptr::from_ref(&index) as u64,
        value: value.as_mut_ptr() as u64,
        ..MapElement::zeroed()
    };
    // SAFETY: an array's key has four bytes, and the check above shows that `value` has the map's
    // value size.
    unsafe { bpf(bpf_cmd::BPF_MAP_LOOKUP_ELEM, &mut attr) }.map(drop)
}

/// The result of [`batch_read`], which has filled the first `entries` elements of the key and value
/// buffers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Batch {
    pub(super) entries: usize,
    /// The cursor for the next batch, or `None` if this batch was the last.
    pub(super) next: Option<u32>,
}

/// Reads a batch of entries from an array or hash map, starting at `cursor`. Hash buckets are read
/// whole, and the call fails with `ENOSPC` if the first bucket does not fit into the buffers. An
/// entry of a per-CPU hash map fills one element of `values` for each possible CPU.
pub(super) fn batch_read<const KS: usize, const VS: usize>(
    map: BorrowedFd<'_>,
    cursor: Option<u32>,
    keys: &mut [[u8; KS]],
    values: &mut [[u8; VS]],
) -> io::Result<Batch> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Attr {
        in_batch: u64,
        out_batch: u64,
        keys: u64,
        values: u64,
        count: u32,
        map_fd: u32,
        elem_flags: u64,
        flags: u64,
    }
    let mut info = MapInfo::zeroed();
    object_info(map, &mut info)?;
    let is = |kind: bpf_map_type| info.kind == kind as u32;
    let values_per_entry = if is(bpf_map_type::BPF_MAP_TYPE_HASH)
        || is(bpf_map_type::BPF_MAP_TYPE_LRU_HASH)
        || is(bpf_map_type::BPF_MAP_TYPE_ARRAY)
    {
        1
    } else if is(bpf_map_type::BPF_MAP_TYPE_PERCPU_HASH) && VS.is_multiple_of(8) {
        // The kernel pads each CPU's value to a multiple of eight bytes.
        aya::util::nr_cpus().map_err(|(_, error)| error)?.get() as usize
    } else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    if (info.key_size as usize, info.value_size as usize) != (KS, VS) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    let mut next = 0u32;
    let mut attr = Attr {
        in_batch: cursor
            .as_ref()
            .map_or(0, |cursor| std::ptr::from_ref(cursor) as u64),
        out_batch: std::ptr::from_mut(&mut next) as u64,
        keys: keys.as_mut_ptr() as u64,
        values: values.as_mut_ptr() as u64,
        count: keys.len().min(values.len() / values_per_entry) as u32,
        map_fd: fd_number(map),
        ..Attr::zeroed()
    };
    // SAFETY: array and hash maps both use four-byte cursors. `keys` and `values` are writable for
    // `count` entries, whose sizes were checked against the map above. All buffers outlive the
    // call.
    let result = unsafe { bpf(bpf_cmd::BPF_MAP_LOOKUP_BATCH, &mut attr) };
    let entries = attr.count as usize;
    match result {
        Ok(_) => Ok(Batch {
            entries,
            next: Some(next),
        }),
        Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(Batch {
            entries,
            next: None,
        }),
        Err(error) => Err(error),
    }
}

/// Creates a map with one entry and four-byte keys and values. For a map of maps, `inner` is the
/// template for the inner maps.
pub(super) fn map_create(
    map_type: bpf_map_type,
    inner: Option<BorrowedFd<'_>>,
) -> io::Result<OwnedFd> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Attr {
        map_type: u32,
        key_size: u32,
        value_size: u32,
        max_entries: u32,
        map_flags: u32,
        inner_map_fd: u32,
    }
    let mut attr = Attr {
        map_type: map_type as u32,
        key_size: 4,
        value_size: 4,
        max_entries: 1,
        map_flags: 0,
        inner_map_fd: inner.map_or(0, fd_number),
    };
    // SAFETY: `attr` contains no pointers, and `BPF_MAP_CREATE` returns a new descriptor.
    unsafe { bpf_fd(bpf_cmd::BPF_MAP_CREATE, &mut attr) }
}

/// Stores `inner` in the only entry of a map of maps that [`map_create`] created.
pub(super) fn map_of_maps_set(outer: BorrowedFd<'_>, inner: BorrowedFd<'_>) -> io::Result<()> {
    let index = 0u32;
    let value = fd_number(inner);
    let mut attr = MapElement {
        map_fd: fd_number(outer),
        key: std::ptr::from_ref(&index) as u64,
        value: std::ptr::from_ref(&value) as u64,
        ..MapElement::zeroed()
    };
    // SAFETY: keys and values of a map of maps have four bytes, and both outlive the call.
    unsafe { bpf(bpf_cmd::BPF_MAP_UPDATE_ELEM, &mut attr) }.map(drop)
}

/// Loads a TC program from raw BPF instructions.
pub(super) fn classifier_load(instructions: &[u64], license: &CStr) -> io::Result<OwnedFd> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Attr {
        prog_type: u32,
        insn_cnt: u32,
        insns: u64,
        license: u64,
    }
    let mut attr = Attr {
        prog_type: bpf_prog_type::BPF_PROG_TYPE_SCHED_CLS as u32,
        insn_cnt: instructions.len() as u32,
        insns: instructions.as_ptr() as u64,
        license: license.as_ptr() as u64,
    };
    // SAFETY: `instructions` and `license` outlive the call; the kernel reads `insn_cnt`
    // instructions of eight bytes; BPF_PROG_LOAD returns a descriptor.
    unsafe { bpf_fd(bpf_cmd::BPF_PROG_LOAD, &mut attr) }
}

/// Runs a TC program once on a packet and returns its verdict.
pub(super) fn classifier_run(program: BorrowedFd<'_>, packet: &[u8]) -> io::Result<u32> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Attr {
        prog_fd: u32,
        retval: u32,
        data_size_in: u32,
        data_size_out: u32,
        data_in: u64,
        data_out: u64,
        repeat: u32,
        duration: u32,
    }
    let mut attr = Attr {
        prog_fd: fd_number(program),
        data_size_in: packet.len() as u32,
        data_in: packet.as_ptr() as u64,
        repeat: 1,
        ..Attr::zeroed()
    };
    // SAFETY: the kernel reads `data_size_in` bytes of `packet` and writes no packet back.
    unsafe { bpf(bpf_cmd::BPF_PROG_TEST_RUN, &mut attr) }?;
    Ok(attr.retval)
}
