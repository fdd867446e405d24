//! Reads from ELF files which shared libraries they load, and which versions of those libraries
//! they require.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use object::build::elf::{Builder, VersionData};
use object::read::elf::{ElfFile64, FileHeader as _, ProgramHeader as _};
use object::{Endianness, elf};

use crate::target::Target;

/// Maps the prefix of an ELF symbol version to the Debian package that provides the library.
const SYMBOL_VERSION_PREFIXES: [(&str, &str); 2] = [("GLIBC_", "libc6"), ("GCC_", "libgcc-s1")];

/// Returns the entries for the package's `Depends` field, such as `libc6 (>= 2.34)`.
pub fn debian_dependencies(programs: &[PathBuf]) -> Result<Vec<String>> {
    let format_dependency = |(package, version): (&str, Vec<u32>)| {
        let version: Vec<String> = version.iter().map(u32::to_string).collect();
        format!("{package} (>= {})", version.join("."))
    };
    Ok(required_versions(programs)?
        .into_iter()
        .map(format_dependency)
        .collect())
}

/// Returns the oldest glibc version that can run `programs`, such as `[2, 34]`.
pub fn required_glibc_version(programs: &[PathBuf]) -> Result<Vec<u32>> {
    Ok(required_versions(programs)?
        .remove("libc6")
        .unwrap_or_default())
}

/// Returns the path of the dynamic loader and the names of the shared libraries that `file` loads
/// directly. The list is empty unless `file` is an ELF file. An ELF file for another architecture
/// than `target` is an error.
pub fn loaded_by(file: &Path, target: Target) -> Result<Vec<String>> {
    let read = || -> Result<Vec<String>> {
        let bytes = fs::read(file)?;
        if !bytes.starts_with(b"\x7fELF") {
            return Ok(Vec::new());
        }
        let parsed = ElfFile64::<Endianness>::parse(&*bytes)?;
        let machine = match target {
            Target::X86_64 => elf::EM_X86_64,
            Target::Aarch64 => elf::EM_AARCH64,
        };
        ensure!(
            parsed.elf_header().e_machine(parsed.endian()) == machine,
            "the file was not built for {}",
            target.linux_arch()
        );
        let mut names = Vec::new();
        for segment in parsed.elf_program_headers() {
            names.extend(segment.interpreter(parsed.endian(), &*bytes)?);
        }
        let table = parsed.elf_dynamic_table()?;
        for entry in table.iter().filter(|entry| entry.tag == elf::DT_NEEDED) {
            names.push(table.string(entry)?);
        }
        let names = names.into_iter().map(String::from_utf8_lossy);
        Ok(names.map(String::from).collect())
    };
    read().with_context(|| format!("failed to list the libraries of {}", file.display()))
}

fn required_versions(programs: &[PathBuf]) -> Result<BTreeMap<&'static str, Vec<u32>>> {
    let mut newest: BTreeMap<&str, Vec<u32>> = BTreeMap::new();
    for program in programs {
        let bytes =
            fs::read(program).with_context(|| format!("failed to read {}", program.display()))?;
        let elf = Builder::read(&*bytes)
            .with_context(|| format!("failed to read {}", program.display()))?;
        for version in &elf.versions {
            let VersionData::Need(need) = &version.data else {
                continue;
            };
            let name = String::from_utf8_lossy(need.name.as_slice());
            let (package, version) = parse_symbol_version(&name).with_context(|| {
                format!(
                    "cannot determine which package provides the symbol version {name}, which {} \
                     requires",
                    program.display()
                )
            })?;
            let known = newest.entry(package).or_default();
            *known = version.max(std::mem::take(known));
        }
    }
    if !newest.contains_key("libc6") {
        bail!(
            "the binaries do not require any glibc symbol version: check that they are linked \
             against glibc"
        );
    }
    Ok(newest)
}

fn parse_symbol_version(symbols: &str) -> Result<(&'static str, Vec<u32>)> {
    for (start, package) in SYMBOL_VERSION_PREFIXES {
        if let Some(version) = symbols.strip_prefix(start) {
            let numbers = version.split('.').map(str::parse).collect::<Result<_, _>>();
            return Ok((
                package,
                numbers.context("failed to parse the version number")?,
            ));
        }
    }
    bail!("the symbol version does not belong to a known library")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn glibc_symbol_versions_are_compared_as_numbers() {
        let (_, old) = parse_symbol_version("GLIBC_2.4").expect("known");
        let (name, new) = parse_symbol_version("GLIBC_2.34").expect("known");
        assert!(name == "libc6" && new > old);
        assert!(parse_symbol_version("OPENSSL_3.0.0").is_err());
    }

    #[test]
    fn libraries_are_listed_only_for_a_binary_of_the_right_architecture() {
        let this = std::env::current_exe().expect("a program");
        for target in [Target::X86_64, Target::Aarch64] {
            let libraries = loaded_by(&this, target);
            if target == Target::native().expect("known") {
                let libraries = libraries.expect("reads");
                assert!(libraries[0].contains("/ld-linux"), "{libraries:?}");
                assert!(libraries.contains(&"libc.so.6".to_owned()), "{libraries:?}");
            } else {
                assert!(libraries.is_err());
            }
        }
    }

    #[test]
    fn debian_dependencies_of_a_binary_include_libc6() {
        let this = std::env::current_exe().expect("a program");
        let needed = debian_dependencies(&[this]).expect("reads");
        assert!(
            needed.iter().any(|one| one.starts_with("libc6 (>= 2.")),
            "{needed:?}"
        );
    }
}
