//! Encodes the instructions of the small BPF programs that the agent builds at run time. The
//! opcodes are defined in RFC 9669.

use std::ffi::CStr;

/// A GPL-compatible licence string, which some BPF helpers require.
pub(super) const LICENSE: &CStr = c"Dual MIT/GPL";

pub(super) const MOV: u8 = 0xb7;
pub(super) const MOV_REGISTER: u8 = 0xbf;
pub(super) const ADD: u8 = 0x07;
/// The first half of an instruction with a 64-bit immediate. The second half has opcode 0.
pub(super) const LOAD_WIDE: u8 = 0x18;
pub(super) const LOAD_U16: u8 = 0x69;
pub(super) const STORE_U16: u8 = 0x6b;
pub(super) const LOAD_U64: u8 = 0x79;
pub(super) const STORE_U64: u8 = 0x7b;
pub(super) const JUMP_IF_EQUAL: u8 = 0x15;
pub(super) const JUMP_IF_NOT_EQUAL: u8 = 0x55;
pub(super) const CALL: u8 = 0x85;
pub(super) const EXIT: u8 = 0x95;

/// Encodes a `struct bpf_insn` whose source register and offset are 0.
pub(super) fn instruction(opcode: u8, destination: u8, immediate: i32) -> u64 {
    encode(opcode, destination, 0, 0, immediate)
}

/// Encodes a `struct bpf_insn`.
pub(super) fn encode(opcode: u8, destination: u8, source: u8, offset: i16, immediate: i32) -> u64 {
    let mut bytes = [0; 8];
    bytes[0] = opcode;
    bytes[1] = if cfg!(target_endian = "little") {
        source << 4 | destination
    } else {
        destination << 4 | source
    };
    bytes[2..4].copy_from_slice(&offset.to_ne_bytes());
    bytes[4..].copy_from_slice(&immediate.to_ne_bytes());
    u64::from_ne_bytes(bytes)
}
