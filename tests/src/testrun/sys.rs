//! Wrappers for the bpf(2) commands that aya does not expose in the needed form: loading raw
//! instructions, creating a program array, and `BPF_PROG_TEST_RUN` on a file descriptor.
//!
//! Each `Attr` struct is a prefix of `union bpf_attr` from include/uapi/linux/bpf.h. The kernel
//! accepts any prefix.

use std::{
    io,
    os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd},
};

use bytemuck::{Pod, Zeroable};

const BPF_MAP_CREATE: libc::c_long = 0;
const BPF_MAP_UPDATE_ELEM: libc::c_long = 2;
const BPF_PROG_LOAD: libc::c_long = 5;
const BPF_PROG_TEST_RUN: libc::c_long = 10;
const BPF_BTF_LOAD: libc::c_long = 18;

const BPF_MAP_TYPE_PROG_ARRAY: u32 = 3;

/// Invokes the bpf(2) system call.
///
/// # Safety
///
/// Every pointer in `attr` must be valid for the reads or writes that `command` performs, for the
/// length that `attr` specifies.
unsafe fn bpf<A: Pod>(command: libc::c_long, attr: &mut A) -> io::Result<libc::c_int> {
    // SAFETY: `attr` is valid for its size, and the caller guarantees that the pointers in it are
    // valid.
    let result = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command,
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

fn raw_fd(fd: BorrowedFd<'_>) -> u32 {
    // File descriptors are never negative.
    fd.as_raw_fd().unsigned_abs()
}

/// Creates a `BPF_MAP_TYPE_PROG_ARRAY` map with one entry.
pub(super) fn program_array() -> io::Result<OwnedFd> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Attr {
        map_type: u32,
        key_size: u32,
        value_size: u32,
        max_entries: u32,
    }
    let mut attr = Attr {
        map_type: BPF_MAP_TYPE_PROG_ARRAY,
        key_size: 4,
        value_size: 4,
        max_entries: 1,
    };
    // SAFETY: `attr` contains no pointers, and `BPF_MAP_CREATE` returns a new file descriptor.
    unsafe { bpf(BPF_MAP_CREATE, &mut attr).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

/// Stores `program` in the only entry of the program array.
pub(super) fn set_program(array: BorrowedFd<'_>, program: BorrowedFd<'_>) -> io::Result<()> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Attr {
        map_fd: u32,
        reserved: u32,
        key: u64,
        value: u64,
        flags: u64,
    }
    let (key, value) = (0u32, raw_fd(program));
    let mut attr = Attr {
        map_fd: raw_fd(array),
        reserved: 0,
        key: (&raw const key) as u64,
        value: (&raw const value) as u64,
        flags: 0,
    };
    // SAFETY: the key and the value outlive the call, and each has the four bytes that the map
    // requires.
    unsafe { bpf(BPF_MAP_UPDATE_ELEM, &mut attr).map(drop) }
}

/// Loads BTF type information into the kernel.
pub(super) fn load_btf(btf: &[u8]) -> io::Result<OwnedFd> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Attr {
        btf: u64,
        log_buf: u64,
        size: u32,
        log_size: u32,
    }
    let mut attr = Attr {
        btf: btf.as_ptr() as u64,
        size: btf.len() as u32,
        ..Attr::zeroed()
    };
    // SAFETY: `btf` outlives the call and has the given length. `BPF_BTF_LOAD` returns a new file
    // descriptor.
    unsafe { bpf(BPF_BTF_LOAD, &mut attr).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

/// Associates a BPF function with its BTF type, as `struct bpf_func_info` does.
#[repr(C)]
#[derive(Clone, Copy, Pod, Zeroable)]
pub(super) struct FunctionInfo {
    /// Index of the function's first instruction.
    pub(super) instruction: u32,
    pub(super) type_id: u32,
}

/// Values of the kernel's `enum bpf_prog_type`.
#[derive(Debug, Clone, Copy)]
pub(super) enum ProgramType {
    Classifier = 3,
    Xdp = 6,
}

/// Loads a program from raw BPF instructions. A failure includes the verifier's log.
pub(super) fn load_program(
    kind: ProgramType,
    instructions: &[u64],
    btf: BorrowedFd<'_>,
    functions: &[FunctionInfo],
) -> io::Result<OwnedFd> {
    #[repr(C)]
    #[derive(Clone, Copy, Pod, Zeroable)]
    struct Attr {
        prog_type: u32,
        insn_cnt: u32,
        insns: u64,
        license: u64,
        log_level: u32,
        log_size: u32,
        log_buf: u64,
        kern_version: u32,
        prog_flags: u32,
        prog_name: [u8; 16],
        prog_ifindex: u32,
        expected_attach_type: u32,
        prog_btf_fd: u32,
        func_info_rec_size: u32,
        func_info: u64,
        func_info_cnt: u32,
        line_info_rec_size: u32,
    }
    let mut log = vec![0u8; 1 << 16];
    let mut attr = Attr {
        prog_type: kind as u32,
        insn_cnt: instructions.len() as u32,
        insns: instructions.as_ptr() as u64,
        license: c"Dual MIT/GPL".as_ptr() as u64,
        log_level: 1,
        log_size: log.len() as u32,
        log_buf: log.as_mut_ptr() as u64,
        prog_btf_fd: raw_fd(btf),
        func_info_rec_size: size_of::<FunctionInfo>() as u32,
        func_info: functions.as_ptr() as u64,
        func_info_cnt: functions.len() as u32,
        ..Attr::zeroed()
    };
    // SAFETY: the instructions, licence, log and function list outlive the call and have the given
    // lengths. `BPF_PROG_LOAD` returns a new file descriptor.
    unsafe { bpf(BPF_PROG_LOAD, &mut attr).map(|fd| OwnedFd::from_raw_fd(fd)) }.map_err(|error| {
        let end = log.iter().position(|byte| *byte == 0).unwrap_or(log.len());
        io::Error::other(format!("{error}: {}", String::from_utf8_lossy(&log[..end])))
    })
}

/// The verdict, packet and context after a test run.
pub(super) struct Outcome<C> {
    pub(super) verdict: u32,
    pub(super) data: Vec<u8>,
    pub(super) context: C,
    /// The program's run time as measured by the kernel, which excludes the system call.
    pub(super) nanoseconds: u32,
}

/// Runs a BPF program once with `BPF_PROG_TEST_RUN` (net/bpf/test_run.c).
pub(super) fn test_run<C: Pod>(
    program: BorrowedFd<'_>,
    packet: &[u8],
    context: &C,
) -> io::Result<Outcome<C>> {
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
        ctx_size_in: u32,
        ctx_size_out: u32,
        ctx_in: u64,
        ctx_out: u64,
        flags: u32,
        cpu: u32,
        batch_size: u32,
        reserved: u32,
    }
    // Leave room for outer headers, and for replies that are longer than the input packet.
    let mut data = vec![0; packet.len() + 512];
    let mut after = *context;
    let size = size_of::<C>() as u32;
    let mut attr = Attr {
        prog_fd: raw_fd(program),
        data_size_in: packet.len() as u32,
        data_size_out: data.len() as u32,
        data_in: packet.as_ptr() as u64,
        data_out: data.as_mut_ptr() as u64,
        repeat: 1,
        ctx_size_in: size,
        ctx_size_out: size,
        ctx_in: std::ptr::from_ref(context) as u64,
        ctx_out: (&raw mut after) as u64,
        ..Attr::zeroed()
    };
    // SAFETY: all four buffers outlive the call and have the given lengths. The output buffers are
    // not aliased, and any bytes are valid for their types.
    unsafe { bpf(BPF_PROG_TEST_RUN, &mut attr)? };
    data.truncate(attr.data_size_out as usize);
    Ok(Outcome {
        verdict: attr.retval,
        data,
        context: after,
        nanoseconds: attr.duration,
    })
}
