//! Changes the [`Address::BACKEND`] flag of an entry in `addresses` without replacing the entry.
//!
//! User space can only replace a hash map's entry, and each replacement costs a
//! [grace period](super::grace) of several milliseconds. A service that selects thousands of
//! existing endpoints would block the reconciler for many seconds. A BPF program can write to the
//! entry in place, so the agent runs a small one for each change.

use std::{
    io,
    mem::offset_of,
    os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd},
};

use overlay_ebpf::abi::{Address, AddressKey};

use super::{
    instruction::{
        ADD, CALL, EXIT, JUMP_IF_EQUAL, JUMP_IF_NOT_EQUAL, LICENSE, LOAD_U16, LOAD_WIDE, MOV,
        MOV_REGISTER, STORE_U16, encode, instruction,
    },
    sys,
};

/// The program's input is a frame with an empty Ethernet header, the key and the flag.
const HEADER_SIZE: usize = 14;
const KEY_SIZE: usize = size_of::<AddressKey>();
const INPUT_SIZE: usize = KEY_SIZE + Address::BACKEND.len();
/// The program's return value after it has written the flag.
const WRITTEN: u32 = 1;

/// The program that writes the flag. It is loaded on first use and is never attached.
#[derive(Debug, Default)]
pub(super) struct BackendFlagWriter(Option<io::Result<OwnedFd>>);

impl BackendFlagWriter {
    /// Copies the flag of `value` to the entry for `key` in `addresses`. Returns `false` if the
    /// flag was not written, in which case the caller must replace the entry.
    pub(super) fn write(
        &mut self,
        addresses: BorrowedFd<'_>,
        key: &AddressKey,
        value: &Address,
    ) -> bool {
        let Ok(program) = self.0.get_or_insert_with(|| load(addresses)) else {
            return false;
        };
        let frame = [
            &[0; HEADER_SIZE][..],
            bytemuck::bytes_of(key),
            &value.reserved[..],
        ]
        .concat();
        sys::classifier_run(program.as_fd(), &frame).is_ok_and(|result| result == WRITTEN)
    }
}

fn load(addresses: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    const BPF_FUNC_MAP_LOOKUP_ELEM: i32 = 1;
    const BPF_FUNC_SKB_LOAD_BYTES: i32 = 26;
    const BPF_PSEUDO_MAP_FD: u8 = 1;
    const FRAME_POINTER: u8 = 10;
    /// Stack offset of the copy of the input.
    const INPUT: i16 = -(INPUT_SIZE.next_multiple_of(8) as i16);

    let program = [
        instruction(MOV, 2, HEADER_SIZE as i32),
        encode(MOV_REGISTER, 3, FRAME_POINTER, 0, 0),
        instruction(ADD, 3, INPUT.into()),
        instruction(MOV, 4, INPUT_SIZE as i32),
        instruction(CALL, 0, BPF_FUNC_SKB_LOAD_BYTES),
        // Both jumps lead to the exit, with an error number or 0 as the return value.
        encode(JUMP_IF_NOT_EQUAL, 0, 0, 9, 0),
        encode(LOAD_WIDE, 1, BPF_PSEUDO_MAP_FD, 0, addresses.as_raw_fd()),
        instruction(0, 0, 0),
        encode(MOV_REGISTER, 2, FRAME_POINTER, 0, 0),
        instruction(ADD, 2, INPUT.into()),
        instruction(CALL, 0, BPF_FUNC_MAP_LOOKUP_ELEM),
        encode(JUMP_IF_EQUAL, 0, 0, 3, 0),
        encode(LOAD_U16, 1, FRAME_POINTER, INPUT + KEY_SIZE as i16, 0),
        encode(STORE_U16, 0, 1, offset_of!(Address, reserved) as i16, 0),
        instruction(MOV, 0, WRITTEN as i32),
        instruction(EXIT, 0, 0),
    ];
    sys::classifier_load(&program, LICENSE)
}
