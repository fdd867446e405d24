//! Builds the BPF object by compiling the `overlay-ebpf` crate for the BPF target, with `core`
//! built from source.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use object::build::elf::{Builder, SectionData};

use crate::atomic::write_if_changed;
use crate::bpf_object::{self, Provenance};
use crate::rustc::Toolchain;
use crate::workspace::Workspace;
use crate::{bpf_linker, cargo_metadata, command, toolchain, ui};

/// Builds the BPF object at the path where the agent's build script looks for it.
///
/// With `log`, the BPF programs log how they handle each packet. Only aya can load such an object.
pub fn build(workspace: &Workspace, log: bool) -> Result<()> {
    let sources = bpf_object::hash_sources(&workspace.root)?;
    let object = workspace.bpf_object();
    let (rust, linker) = compile(workspace, log, &object)?;
    bpf_object::touch_if_shadowed(workspace, &object)
        .with_context(|| format!("failed to read the metadata of {}", object.display()))?;
    if log {
        return Ok(());
    }
    let provenance = Provenance {
        compiler: describe_compiler(&rust)?,
        linker: command::capture(Command::new(&linker).arg("--version"))?
            .trim()
            .to_owned(),
        sources,
    };
    let bytes =
        fs::read(&object).with_context(|| format!("failed to read {}", object.display()))?;
    bpf_object::write(&workspace.last_built_object(), &bytes, &provenance)
}

/// Returns a BPF object that matches the sources. The BPF toolchain is needed only if the
/// checked-in object is outdated.
pub fn ensure_current(workspace: &Workspace) -> Result<PathBuf> {
    if let Some(object) = bpf_object::checked_in_if_current(workspace)? {
        return Ok(object);
    }
    ui::note(
        "the sources of `overlay-ebpf` have changed since the checked-in BPF object was built",
    );
    build(workspace, false)?;
    Ok(workspace.bpf_object())
}

/// Like [`ensure_current`], and makes the next build of the agent embed that object. The agent's
/// build script would otherwise prefer a newer local build, which may be outdated or have logging.
pub fn embed_current(workspace: &Workspace) -> Result<()> {
    let (current, local) = (ensure_current(workspace)?, workspace.bpf_object());
    // The build script watches this directory. If the script had to create it, cargo would compile
    // the agent a second time.
    let directory = local.with_file_name("");
    fs::create_dir_all(&directory)
        .with_context(|| format!("failed to create {}", directory.display()))?;
    if local.exists() {
        let bytes =
            fs::read(&current).with_context(|| format!("failed to read {}", current.display()))?;
        write_if_changed(&local, &bytes)?;
    }
    Ok(())
}

/// Returns a one-line description of the compiler, such as `rustc 1.96.0 (ac68faa20 2026-05-25),
/// host: x86_64-unknown-linux-gnu, LLVM version: 22.1.8`.
fn describe_compiler(rust: &Toolchain) -> Result<String> {
    let output = command::capture(Command::new(&rust.rustc).arg("-vV"))?;
    let is_relevant = |line: &&str| {
        ["rustc ", "host: ", "LLVM version: "]
            .iter()
            .any(|start| line.starts_with(start))
    };
    Ok(output
        .lines()
        .filter(is_relevant)
        .collect::<Vec<_>>()
        .join(", "))
}

/// Builds a separate BPF object with logging enabled. Tests load it, and the agent does not embed
/// it.
pub fn build_log_object(workspace: &Workspace) -> Result<PathBuf> {
    let object = workspace.log_object();
    compile(workspace, true, &object)?;
    Ok(object)
}

/// Compiles the BPF programs into `object`, and returns the compiler and linker that were used.
fn compile(workspace: &Workspace, log: bool, object: &Path) -> Result<(Toolchain, PathBuf)> {
    let rust = toolchain::ensure(workspace)?;
    let linker = bpf_linker::ensure(workspace, &rust)?;
    ui::step(format_args!(
        "building the BPF programs{} with {} ({}, LLVM {})",
        if log { " (logging enabled)" } else { "" },
        rust.rustc.display(),
        rust.version.release,
        rust.version.llvm
    ));
    // Use a separate target directory. This compiler can differ from the agent's, and cargo would
    // otherwise rebuild the shared build dependencies on every switch.
    let scratch = workspace.cache_dir().join("bpf-build");
    let mut cargo = command::cargo_without_wrapper();
    cargo
        .current_dir(&workspace.root)
        .args(["build", "--package=overlay-ebpf", "--bin=overlay-ebpf"])
        .args(["--profile=bpf", "-Zbuild-std=core"])
        // Trimming paths makes the object independent of the location of the clone and of cargo's
        // files.
        .args(["-Ztrim-paths", "--config=profile.bpf.trim-paths=\"all\""])
        .arg(format!("--target={}", target_triple()))
        .arg("--target-dir")
        .arg(&scratch)
        .env(
            "CARGO_BUILD_BUILD_DIR",
            workspace.build.join("xtask/bpf-build"),
        )
        .env("RUSTC", &rust.rustc)
        // Allows the `-Z` flags on a stable compiler.
        .env("RUSTC_BOOTSTRAP", "1")
        .env(
            "CARGO_ENCODED_RUSTFLAGS",
            rustflags(&registry_source_dir(&workspace.root)?).join("\x1f"),
        )
        .env_remove("RUSTFLAGS");
    if log {
        cargo.arg("--features=aya-log");
    }
    // rustc searches `PATH` for `bpf-linker`.
    if let Some(dir) = linker.parent() {
        cargo.env("PATH", command::prepend_to_path(dir)?);
    }
    command::run(&mut cargo).context("failed to build the BPF programs")?;

    let built = scratch
        .join(target_triple())
        .join("bpf")
        .join("overlay-ebpf");
    let bytes = fs::read(&built).with_context(|| format!("failed to read {}", built.display()))?;
    let bytes = strip_debug_info(&bytes, log)
        .with_context(|| format!("failed to strip {}", built.display()))?;
    if write_if_changed(object, &bytes)? {
        ui::note(format_args!(
            "{} ({} KiB)",
            object.display(),
            bytes.len() / 1024
        ));
    }
    Ok((rust, linker))
}

/// Returns the directory in which cargo unpacks the sources of registry crates.
pub fn registry_source_dir(root: &Path) -> Result<PathBuf> {
    cargo_metadata::packages(command::cargo_without_wrapper(), root, &[])?
        .iter()
        .find(|package| package.name == "aya-ebpf")
        .and_then(|package| package.manifest_path.ancestors().nth(2))
        .map(Path::to_owned)
        .context("the BPF programs do not depend on aya-ebpf")
}

/// Removes the DWARF sections, which make up four fifths of the object. BTF is kept, because the
/// kernel and `bpftool` read it.
fn strip_debug_info(object: &[u8], keep_lines: bool) -> Result<Vec<u8>> {
    let mut elf = Builder::read(object)?;
    if !keep_lines {
        strip_line_records(&mut elf)?;
    }
    for section in &mut elf.sections {
        let name = section.name.as_slice();
        section.delete = name.starts_with(b".debug_") || name.starts_with(b".rel.debug_");
    }
    elf.delete_orphans();
    // LLVM stores section names and symbol names in one string table. The `object` crate cannot
    // write such a table, so add a separate one for section names.
    let names = elf.sections.add();
    names.name = b".shstrtab"[..].into();
    names.sh_type = object::elf::SHT_STRTAB;
    names.data = SectionData::SectionString;
    let mut stripped = Vec::new();
    elf.write(&mut stripped)?;
    Ok(stripped)
}

/// Removes the source line records from `.BTF.ext`. aya copies all records once for each function,
/// which allocates over 20 MB whenever it parses the object.
fn strip_line_records(elf: &mut Builder<'_>) -> Result<()> {
    let mut length = u64::MAX;
    for section in &mut elf.sections {
        if section.name.as_slice() == b".BTF.ext"
            && let SectionData::Data(data) = &mut section.data
        {
            truncate_btf_ext(data.to_mut())?;
            length = data.len() as u64;
        }
    }
    for section in &mut elf.sections {
        if section.name.as_slice() == b".rel.BTF.ext"
            && let SectionData::Relocation(relocations) = &mut section.data
        {
            relocations.retain(|relocation| relocation.r_offset < length);
        }
    }
    Ok(())
}

/// Ends `.BTF.ext` after its function records. The section starts with `struct btf_ext_header`
/// (Documentation/bpf/btf.rst), whose offsets count from the end of the header.
fn truncate_btf_ext(section: &mut Vec<u8>) -> Result<()> {
    let (words, _) = section.as_chunks_mut::<4>();
    let [
        _,
        header_len,
        _,
        functions_len,
        lines_at,
        lines_len,
        core_at,
        core_len,
    ] = words
        .first_chunk_mut::<8>()
        .context("`.BTF.ext` is shorter than its header")?;
    ensure!(
        *lines_at == *functions_len && *core_len == [0; 4],
        "cannot remove the line records, because they are not the last part of `.BTF.ext`"
    );
    (*lines_len, *core_at) = ([0; 4], *lines_at);
    let length = u32::from_ne_bytes(*header_len) + u32::from_ne_bytes(*lines_at);
    section.truncate(length as usize);
    Ok(())
}

/// Returns the BPF target whose byte order matches this machine's.
pub fn target_triple() -> &'static str {
    if cfg!(target_endian = "little") {
        "bpfel-unknown-none"
    } else {
        "bpfeb-unknown-none"
    }
}

fn rustflags(crates: &Path) -> Vec<String> {
    vec![
        // `-Ztrim-paths` leaves the registry's name in source paths, so remap that prefix too.
        format!("--remap-path-prefix={}=/crates", crates.display()),
        // aya-ebpf uses this setting to select the layout of `pt_regs`.
        format!("--cfg=bpf_target_arch=\"{}\"", std::env::consts::ARCH),
        // The kernel receives map types as BTF, which the linker generates from debug information.
        "-Cdebuginfo=2".to_owned(),
        "-Clink-arg=--btf".to_owned(),
        // The 32-bit instructions of version 3 (Linux 5.1) need no shifts to clear the upper bits.
        "-Ctarget-cpu=v3".to_owned(),
        // Otherwise short copies call `memcpy` or `memset`, whose loops the verifier follows byte by
        // byte.
        "-Clink-arg=--disable-expand-memcpy-in-order".to_owned(),
    ]
}
