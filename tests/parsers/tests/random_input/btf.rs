//! The fuzz target for the BTF section of the BPF object.

use overlay_kernel::bpf::tag_btf_section;

/// A tagged section is well formed, and has no context pointer left to tag.
pub fn section(bytes: &[u8]) -> bool {
    let Some(tagged) = tag_btf_section(bytes) else {
        return false;
    };
    let types_len = |section: &[u8]| section[12..16].to_vec();
    let again = tag_btf_section(&tagged).expect("a well-formed section");
    assert_eq!(types_len(&again), types_len(&tagged));
    true
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let strings = b"\0xdp_md\0f\0";
    let header = [0x0001_eb9f, 24, 0, 56, 56, strings.len() as u32];
    let (context, pointer) = ([1, 4 << 24, 0], [0, 2 << 24, 1]);
    let (prototype, function) = ([0, 13 << 24 | 1, 0, 8, 2], [8, 12 << 24 | 1, 3]);
    let words = [&header[..], &context, &pointer, &prototype, &function].concat();
    let words = words.into_iter().flat_map(u32::to_le_bytes);
    vec![("btf_section", words.chain(*strings).collect())]
}
