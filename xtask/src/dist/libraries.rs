//! Derives the shared library packages that binaries depend on, and their minimum versions, from
//! the binaries' ELF symbol versions.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use object::build::elf::{Builder, VersionData};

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
    fn debian_dependencies_of_a_binary_include_libc6() {
        let this = std::env::current_exe().expect("a program");
        let needed = debian_dependencies(&[this]).expect("reads");
        assert!(
            needed.iter().any(|one| one.starts_with("libc6 (>= 2.")),
            "{needed:?}"
        );
    }
}
