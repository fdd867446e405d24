//! The BPF object file that `build.rs` embeds in this binary.

include!(concat!(env!("OUT_DIR"), "/bpf_object.rs"));
