//! BPF programs that make a veth behave like a NIC.

use std::{
    fs,
    mem::offset_of,
    os::fd::{AsFd as _, AsRawFd as _},
    path::Path,
};

use anyhow::{Context as _, Result};

use super::{
    shim::{SkBuff, btf, instruction},
    sys::{self, FunctionInfo, ProgramType},
};
use crate::lab::{Netns, command};

/// The number of queues among which [`select_queues`] selects.
pub const QUEUES: u32 = 8;

const SET: u8 = 0xb7; // BPF_ALU64 | BPF_MOV | BPF_K
const EXIT: u8 = 0x95;

/// Selects the queue of `device` as many NICs do: by the ports for UDP, and only by the addresses for
/// ESP. The kernel's own flow hash includes the SPI. `pin` is an unused path in a BPF file system.
pub fn select_queues(netns: &Netns, device: &str, pin: &Path) -> Result<()> {
    let commands = format!(
        "qdisc replace dev {device} clsact\nfilter add dev {device} egress bpf da object-pinned {}",
        pin.display()
    );
    with_pinned(ProgramType::Classifier, &queue_selector(), pin, || {
        netns.batch("tc", &commands)
    })
}

/// Forwards all packets from the veth `from` to the veth `to` as XDP frames. The peer of `to` then
/// runs its XDP program without copying the packet first, as a NIC's driver does.
pub fn forward_frames(netns: &Netns, from: &str, to: &str, pin: &Path) -> Result<()> {
    const CALL: u8 = 0x85;
    const BPF_REDIRECT: i32 = 23;
    let link = netns.run("ip", &format!("-o link show dev {to}"))?;
    let index = link.split(':').next().unwrap_or_default().parse()?;
    let code = [
        instruction(SET, 1, 0, 0, index),
        instruction(SET, 2, 0, 0, 0),
        instruction(CALL, 0, 0, 0, BPF_REDIRECT),
        instruction(EXIT, 0, 0, 0, 0),
    ];
    let command = format!("link set dev {from} xdpdrv pinned {}", pin.display());
    with_pinned(ProgramType::Xdp, &code, pin, || netns.batch("ip", &command))
}

/// Loads a program, and pins it at `pin` while `attach` runs.
fn with_pinned(
    kind: ProgramType,
    code: &[u64],
    pin: &Path,
    attach: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let main = FunctionInfo {
        instruction: 0,
        type_id: 3,
    };
    let program = sys::load_program(kind, code, sys::load_btf(&btf())?.as_fd(), &[main])?;
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", program.as_raw_fd()))?;
    let id = info.lines().find_map(|line| line.strip_prefix("prog_id:"));
    let (id, path) = (id.context("the program has no ID")?.trim(), pin.display());
    command::run_args("bpftool", &format!("prog pin id {id} {path}"))?;
    let attached = attach();
    fs::remove_file(pin)?;
    attached
}

/// Sends all IPv4 packets except UDP to the first queue.
fn queue_selector() -> [u64; 15] {
    const LOAD_PACKET_U8: u8 = 0x30; // BPF_LD | BPF_ABS | BPF_B
    const LOAD_PACKET_U16: u8 = 0x28; // BPF_LD | BPF_ABS | BPF_H
    const STORE: u8 = 0x63; // BPF_STX | BPF_MEM | BPF_W
    const MOVE: u8 = 0xbf; // BPF_ALU64 | BPF_MOV | BPF_X
    const ADD: u8 = 0x04; // BPF_ALU | BPF_ADD | BPF_K
    const MULTIPLY: u8 = 0x24; // BPF_ALU | BPF_MUL | BPF_K
    const SHIFT_RIGHT: u8 = 0x74; // BPF_ALU | BPF_RSH | BPF_K
    const XOR: u8 = 0xac; // BPF_ALU | BPF_XOR | BPF_X
    const UNLESS_EQUAL: u8 = 0x55; // BPF_JMP | BPF_JNE | BPF_K
    const PROTOCOL_OFFSET: i32 = 14 + 9;
    const SOURCE_PORT_OFFSET: i32 = 14 + 20;
    /// With this factor, the first ports of the eight TCP lanes select only three queues.
    const FACTOR: i32 = 0x045d_9f91;

    let i = instruction;
    [
        i(MOVE, 6, 1, 0, 0),
        i(SET, 7, 0, 0, 0),
        i(LOAD_PACKET_U8, 0, 0, 0, PROTOCOL_OFFSET),
        i(UNLESS_EQUAL, 0, 0, 7, 17),
        i(LOAD_PACKET_U16, 0, 0, 0, SOURCE_PORT_OFFSET),
        i(MULTIPLY, 0, 0, 0, FACTOR),
        i(MOVE, 7, 0, 0, 0),
        i(SHIFT_RIGHT, 0, 0, 0, 15),
        i(XOR, 7, 0, 0, 0),
        i(MULTIPLY, 7, 0, 0, FACTOR),
        i(SHIFT_RIGHT, 7, 0, 0, 32 - QUEUES.ilog2() as i32),
        // A forwarded packet keeps its receive queue, which the field holds with an offset of 1.
        i(ADD, 7, 0, 0, 1),
        i(STORE, 6, 7, offset_of!(SkBuff, queue_mapping) as i16, 0),
        i(SET, 0, 0, 0, 0),
        i(EXIT, 0, 0, 0, 0),
    ]
}
