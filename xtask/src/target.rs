//! The CPU architectures for which packages can be built, and the cross-compilation setup for each.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use crate::workspace::Workspace;
use crate::{command, tools, ui};

/// A CPU architecture for which packages can be built.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Target {
    #[value(name = "x86_64", alias = "amd64", alias = "x86_64-unknown-linux-gnu")]
    X86_64,
    #[value(name = "aarch64", alias = "arm64", alias = "aarch64-unknown-linux-gnu")]
    Aarch64,
}

/// The C toolchain for cross-compiling to x86_64.
const CROSS_X86_64: &[tools::Tool] = &[
    tools::Tool {
        probe: &["x86_64-linux-gnu-gcc"],
        packages: &["gcc-x86-64-linux-gnu"],
        purpose: "compiles and links for x86_64",
    },
    tools::Tool {
        probe: &["/usr/x86_64-linux-gnu/include/stdio.h"],
        packages: &["libc6-dev-amd64-cross"],
        purpose: "provides the C library for x86_64",
    },
];
const CROSS_AARCH64: &[tools::Tool] = &[
    tools::Tool {
        probe: &["aarch64-linux-gnu-gcc"],
        packages: &["gcc-aarch64-linux-gnu"],
        purpose: "compiles and links for aarch64",
    },
    tools::Tool {
        probe: &["/usr/aarch64-linux-gnu/include/stdio.h"],
        packages: &["libc6-dev-arm64-cross"],
        purpose: "provides the C library for aarch64",
    },
];

impl Target {
    /// Returns this machine's architecture, or an error if packages cannot be built for it.
    pub fn native() -> Result<Self> {
        match std::env::consts::ARCH {
            "x86_64" => Ok(Self::X86_64),
            "aarch64" => Ok(Self::Aarch64),
            other => {
                bail!(
                    "packages can be built only for x86_64 and aarch64, but this machine is \
                     {other}"
                )
            }
        }
    }

    /// Returns the architecture name that `uname -m` prints.
    pub const fn linux_arch(self) -> &'static str {
        match self {
            Self::X86_64 => "x86_64",
            Self::Aarch64 => "aarch64",
        }
    }

    /// Returns the architecture name that Debian packages use.
    pub const fn debian_arch(self) -> &'static str {
        match self {
            Self::X86_64 => "amd64",
            Self::Aarch64 => "arm64",
        }
    }

    /// Returns the Rust target triple.
    pub const fn triple(self) -> &'static str {
        match self {
            Self::X86_64 => "x86_64-unknown-linux-gnu",
            Self::Aarch64 => "aarch64-unknown-linux-gnu",
        }
    }

    /// If this target is not the native one, installs its cross toolchain and sets the linker on
    /// `cargo`.
    pub fn configure_cargo(self, workspace: &Workspace, cargo: &mut Command) -> Result<()> {
        if self == Self::native()? {
            return Ok(());
        }
        let (tools, linker) = match self {
            Self::X86_64 => (CROSS_X86_64, "X86_64"),
            Self::Aarch64 => (CROSS_AARCH64, "AARCH64"),
        };
        tools::ensure(workspace, tools)?;
        self.ensure_rust_std()?;
        cargo.env(
            format!("CARGO_TARGET_{linker}_UNKNOWN_LINUX_GNU_LINKER"),
            format!("{}-linux-gnu-gcc", self.linux_arch()),
        );
        Ok(())
    }

    /// Installs the Rust standard library for this target with rustup, if it is missing.
    fn ensure_rust_std(self) -> Result<()> {
        let triple = self.triple();
        let is_installed = || -> Result<bool> {
            let mut rustc = Command::new("rustc");
            rustc.args(["--print", "target-libdir", "--target", triple]);
            Ok(Path::new(command::capture(&mut rustc)?.trim()).is_dir())
        };
        if is_installed()? {
            return Ok(());
        }
        let remedy = format!(
            "the Rust standard library for {triple} is not installed: run `rustup target add \
             {triple}`, or install your distribution's package for that target"
        );
        ui::step(format_args!("rustup target add {triple}"));
        let mut rustup = Command::new("rustup");
        command::run(rustup.args(["target", "add", triple])).context(remedy.clone())?;
        match is_installed()? {
            true => Ok(()),
            false => bail!(remedy),
        }
    }
}
