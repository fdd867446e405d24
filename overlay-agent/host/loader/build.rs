//! Embeds the BPF object file in the agent.
//!
//! The object that is checked into the repository lets `cargo install` work on machines that cannot
//! build BPF programs. A newer object from `cargo xtask build` takes precedence.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{env, fs};

/// The BPF object in the repository, which `cargo xtask build --keep` updates.
const CHECKED_IN_OBJECT: &str = "../../bpf/overlay.o";

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-env-changed=OVERLAY_BPF_OBJECT");
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    let object = find_object(&out);
    // Embed a copy, so that a concurrent `cargo xtask build` cannot change the bytes between this
    // script and the compiler.
    let copy = out.join("overlay.o");
    fs::copy(&object, &copy)
        .unwrap_or_else(|error| panic!("failed to copy {}: {error}", object.display()));
    // The ELF parser requires the embedded bytes to be aligned. A `const` would be copied into each
    // codegen unit that uses it.
    let text = format!(
        "/// The BPF programs and maps.\npub static BPF_OBJECT: &[u8] = aya::include_bytes_aligned!({copy:?});\n"
    );
    let generated = out.join("bpf_object.rs");
    fs::write(&generated, text)
        .unwrap_or_else(|error| panic!("failed to write {}: {error}", generated.display()));
}

/// Returns the path in `OVERLAY_BPF_OBJECT` if that is set. Otherwise returns the newer of the
/// checked-in object and the output of `cargo xtask build`, so that a stale local build does not
/// override an updated repository.
fn find_object(out: &Path) -> PathBuf {
    if let Some(override_path) = env::var_os("OVERLAY_BPF_OBJECT").map(PathBuf::from) {
        println!("cargo:rerun-if-changed={}", override_path.display());
        assert!(
            override_path.is_file(),
            "OVERLAY_BPF_OBJECT is set to {}, which is not a file",
            override_path.display()
        );
        return override_path;
    }
    println!("cargo:rerun-if-changed={CHECKED_IN_OBJECT}");
    let manifest = env::var_os("CARGO_MANIFEST_DIR").expect("cargo sets CARGO_MANIFEST_DIR");
    let checked_in = Path::new(&manifest).join(CHECKED_IN_OBJECT);
    if let Some(built) =
        find_built_object(out).filter(|built| modified_time(built) > modified_time(&checked_in))
    {
        return built;
    }
    assert!(
        checked_in.is_file(),
        "the BPF object {} is missing, and the agent cannot forward packets without it: restore \
         it with `git restore overlay-agent/bpf/overlay.o`, or build it with `cargo xtask build`",
        checked_in.display()
    );
    checked_in
}

/// Returns `None` if the file does not exist. `None` compares as older than any time.
fn modified_time(file: &Path) -> Option<SystemTime> {
    fs::metadata(file).and_then(|file| file.modified()).ok()
}

fn find_built_object(out: &Path) -> Option<PathBuf> {
    // Find the target directory among the ancestors of `OUT_DIR`, whose depth depends on whether a
    // target triple is set. Cargo writes `CACHEDIR.TAG` only if it created the directory itself.
    let markers = ["CACHEDIR.TAG", ".rustc_info.json", "bpf/overlay.o"];
    let is_target = |dir: &&Path| markers.iter().any(|name| dir.join(name).exists());
    let target = out.ancestors().find(is_target)?;
    let dir = target.join("bpf");
    // Watch the directory instead of the object. A missing watched file would rebuild the agent
    // every time, whereas Cargo scans an existing directory for newer files.
    fs::create_dir_all(&dir)
        .unwrap_or_else(|error| panic!("failed to create {}: {error}", dir.display()));
    println!("cargo:rerun-if-changed={}", dir.display());
    let object = dir.join("overlay.o");
    object.is_file().then_some(object)
}
