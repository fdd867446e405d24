//! A BPF object for tests of pins, maps and attachments, which the verifier checks quickly.

use std::sync::LazyLock;

use bytemuck::pod_read_unaligned;
use overlay_ebpf::abi::program;
use overlay_kernel::bpf_object::BPF_OBJECT;

use super::{row::Verdict, shim::instruction};

const STUBBED_PROGRAMS: [&str; 7] = [
    program::ENDPOINT_TX,
    program::REENTRY,
    program::UNDERLAY_RX_XDP,
    program::UNDERLAY_RX,
    program::DECRYPTED_RX,
    program::UNDERLAY_AUDIT,
    program::UNDERLAY_AUDIT_L3,
];

/// Returns the agent's BPF object, changed so that every program except `sink` only passes the
/// packet on. The maps and the names are unchanged.
pub fn stub_object() -> &'static [u8] {
    static OBJECT: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut object = BPF_OBJECT.to_vec();
        for name in STUBBED_PROGRAMS {
            replace_program(&mut object, name);
        }
        object
    });
    &OBJECT
}

/// Overwrites the start of a program, and shortens its symbol to the new instructions.
fn replace_program(object: &mut [u8], name: &str) {
    const SET: u8 = 0xb7; // BPF_ALU64 | BPF_MOV | BPF_K
    const EXIT: u8 = 0x95;
    let verdict = Verdict::Pass.return_code(name) as i32;
    let code = [
        instruction(SET, 0, 0, 0, verdict),
        instruction(EXIT, 0, 0, 0, 0),
    ];
    let code: &[u8] = bytemuck::cast_slice(&code);

    let symbol = find_symbol(name);
    let section = section_header(read_u16(symbol + ST_SHNDX));
    let start = read_u64(section + SH_OFFSET) + read_u64(symbol + ST_VALUE);
    object[start..][..code.len()].copy_from_slice(code);
    object[symbol + ST_SIZE..][..8].copy_from_slice(&(code.len() as u64).to_ne_bytes());
}

// Offsets of the fields of `Elf64_Ehdr`, `Elf64_Shdr` and `Elf64_Sym`. See elf(5).
const E_SHOFF: usize = 40;
const E_SHNUM: usize = 60;
const SH_TYPE: usize = 4;
const SH_OFFSET: usize = 24;
const SH_SIZE: usize = 32;
const SH_LINK: usize = 40;
const ST_SHNDX: usize = 6;
const ST_VALUE: usize = 8;
const ST_SIZE: usize = 16;

/// Returns the offset of a symbol's entry in the object.
fn find_symbol(name: &str) -> usize {
    const SHT_SYMTAB: usize = 2;
    const SYMBOL_LEN: usize = 24;
    let table = (0..read_u16(E_SHNUM))
        .map(section_header)
        .find(|header| read_u32(header + SH_TYPE) == SHT_SYMTAB)
        .expect("the object has a symbol table");
    let names = read_u64(section_header(read_u32(table + SH_LINK)) + SH_OFFSET);
    let (start, terminated) = (read_u64(table + SH_OFFSET), format!("{name}\0"));
    (start..start + read_u64(table + SH_SIZE))
        .step_by(SYMBOL_LEN)
        .find(|symbol| BPF_OBJECT[names + read_u32(*symbol)..].starts_with(terminated.as_bytes()))
        .unwrap_or_else(|| panic!("the object has no symbol `{name}`"))
}

fn section_header(index: usize) -> usize {
    const HEADER_LEN: usize = 64;
    read_u64(E_SHOFF) + index * HEADER_LEN
}

fn read_u16(offset: usize) -> usize {
    pod_read_unaligned::<u16>(&BPF_OBJECT[offset..][..2]).into()
}

fn read_u32(offset: usize) -> usize {
    pod_read_unaligned::<u32>(&BPF_OBJECT[offset..][..4]) as usize
}

fn read_u64(offset: usize) -> usize {
    pod_read_unaligned::<u64>(&BPF_OBJECT[offset..][..8]) as usize
}
