//! Changes the value of a hash map's entry without replacing the entry.
//!
//! User space can only replace an entry, and each replacement costs a [grace period](super::grace)
//! of several milliseconds. A service or a network policy that selects thousands of existing
//! endpoints would block the reconciler for many seconds. A BPF program can write to the entry in
//! place, so the agent runs a small one for each change.

use std::{
    io,
    os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd},
};

use super::{
    instruction::{
        ADD, CALL, EXIT, JUMP_IF_EQUAL, JUMP_IF_NOT_EQUAL, LICENSE, LOAD_U16, LOAD_U64, LOAD_WIDE,
        MOV, MOV_REGISTER, STORE_U16, STORE_U64, encode, instruction,
    },
    sys,
};

/// The program's input is a frame with an empty Ethernet header, the new bytes and the key.
const HEADER_SIZE: usize = 14;
/// The program's return value after it has written the bytes.
const WRITTEN: u32 = 1;

/// The program that writes one part of the values of one map. It is loaded on first use and is never
/// attached.
#[derive(Debug)]
pub(super) struct InPlaceWriter {
    /// Offset of the part in the value.
    offset: usize,
    program: Option<io::Result<OwnedFd>>,
}

impl InPlaceWriter {
    pub(super) const fn new(offset: usize) -> Self {
        Self {
            offset,
            program: None,
        }
    }

    /// Copies `bytes` into the entry for `key`. Returns `false` if nothing was written, in which case
    /// the caller must add or replace the entry. All calls must pass the same map and lengths.
    ///
    /// `bytes` must consist of 64-bit or 16-bit words. Each word is written atomically.
    pub(super) fn write(&mut self, map: BorrowedFd<'_>, key: &[u8], bytes: &[u8]) -> bool {
        let offset = self.offset;
        let program =
            (self.program).get_or_insert_with(|| load(map, key.len(), offset, bytes.len()));
        let Ok(program) = program else {
            return false;
        };
        let frame = [&[0; HEADER_SIZE][..], bytes, key].concat();
        sys::classifier_run(program.as_fd(), &frame).is_ok_and(|result| result == WRITTEN)
    }
}

fn load(map: BorrowedFd<'_>, key_size: usize, offset: usize, size: usize) -> io::Result<OwnedFd> {
    const BPF_FUNC_MAP_LOOKUP_ELEM: i32 = 1;
    const BPF_FUNC_SKB_LOAD_BYTES: i32 = 26;
    const BPF_PSEUDO_MAP_FD: u8 = 1;
    const FRAME_POINTER: u8 = 10;

    // Stack offset of the copy of the input.
    let input = -((size + key_size).next_multiple_of(8) as i16);
    let (word_size, load_word, store_word) = match size % 8 {
        0 => (8, LOAD_U64, STORE_U64),
        _ => (2, LOAD_U16, STORE_U16),
    };
    let mut copy = Vec::new();
    for at in (0..size as i16).step_by(word_size) {
        copy.push(encode(load_word, 1, FRAME_POINTER, input + at, 0));
        copy.push(encode(store_word, 0, 1, offset as i16 + at, 0));
    }
    copy.push(instruction(MOV, 0, WRITTEN as i32));
    let look_up = [
        encode(LOAD_WIDE, 1, BPF_PSEUDO_MAP_FD, 0, map.as_raw_fd()),
        instruction(0, 0, 0),
        encode(MOV_REGISTER, 2, FRAME_POINTER, 0, 0),
        instruction(ADD, 2, i32::from(input) + size as i32),
        instruction(CALL, 0, BPF_FUNC_MAP_LOOKUP_ELEM),
        encode(JUMP_IF_EQUAL, 0, 0, copy.len() as i16, 0),
    ];
    let mut program = vec![
        instruction(MOV, 2, HEADER_SIZE as i32),
        encode(MOV_REGISTER, 3, FRAME_POINTER, 0, 0),
        instruction(ADD, 3, input.into()),
        instruction(MOV, 4, (size + key_size) as i32),
        instruction(CALL, 0, BPF_FUNC_SKB_LOAD_BYTES),
        // Both jumps lead to the exit, with an error number or 0 as the return value.
        encode(
            JUMP_IF_NOT_EQUAL,
            0,
            0,
            (look_up.len() + copy.len()) as i16,
            0,
        ),
    ];
    program.extend(look_up);
    program.extend(copy);
    program.push(instruction(EXIT, 0, 0));
    sys::classifier_load(&program, LICENSE)
}
