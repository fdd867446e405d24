//! Which packages have the libraries that programs need, and from which version on: by the versions of the symbols
//! that they name.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use object::build::elf::{Builder, VersionData};

/// How the symbols of a library begin their versions, and its package.
const PACKAGES: [(&str, &str); 2] = [("GLIBC_", "libc6"), ("GCC_", "libgcc-s1")];

/// Such as `libc6 (>= 2.34)`.
pub fn packages(programs: &[PathBuf]) -> Result<Vec<String>> {
    let written = |(package, version): (&str, Vec<u32>)| {
        let version: Vec<String> = version.iter().map(u32::to_string).collect();
        format!("{package} (>= {})", version.join("."))
    };
    Ok(versions(programs)?.into_iter().map(written).collect())
}

/// The numbers of the oldest one that does.
pub fn c_library(programs: &[PathBuf]) -> Result<Vec<u32>> {
    Ok(versions(programs)?.remove("libc6").unwrap_or_default())
}

fn versions(programs: &[PathBuf]) -> Result<BTreeMap<&'static str, Vec<u32>>> {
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
            let (package, version) = package(&name).with_context(|| {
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

fn package(symbols: &str) -> Result<(&'static str, Vec<u32>)> {
    for (start, package) in PACKAGES {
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
    fn versions_are_compared_as_numbers() {
        let (_, old) = package("GLIBC_2.4").expect("known");
        let (name, new) = package("GLIBC_2.34").expect("known");
        assert!(name == "libc6" && new > old);
        assert!(package("OPENSSL_3.0.0").is_err());
    }

    #[test]
    fn this_program_needs_the_c_library() {
        let this = std::env::current_exe().expect("a program");
        let needed = packages(&[this]).expect("reads");
        assert!(
            needed.iter().any(|one| one.starts_with("libc6 (>= 2.")),
            "{needed:?}"
        );
    }
}
