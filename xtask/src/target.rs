//! The CPU architectures for which packages can be built, and the cross-compilation setup for each.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use crate::workspace::Workspace;
use crate::{command, toolchain, tools, ui};

/// A CPU architecture for which packages can be built.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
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

    /// Returns the program name of a C toolchain tool, such as `strip`, for this target.
    pub fn tool_name(self, tool: &str) -> Result<String> {
        Ok(match self == Self::native()? {
            true => tool.to_owned(),
            false => format!("{}-linux-gnu-{tool}", self.linux_arch()),
        })
    }

    /// If this target is not the native one, installs its cross toolchain and configures the cargo
    /// `commands` for it. The commands must not have a subcommand yet.
    pub fn configure_cargo<'a>(
        self,
        workspace: &Workspace,
        commands: impl IntoIterator<Item = &'a mut Command>,
    ) -> Result<()> {
        if self == Self::native()? {
            return Ok(());
        }
        let (tools, linker) = match self {
            Self::X86_64 => (CROSS_X86_64, "X86_64"),
            Self::Aarch64 => (CROSS_AARCH64, "AARCH64"),
        };
        tools::ensure(workspace, tools)?;
        let has_std = self.install_rust_std()?;
        let mut other_rustc = None;
        if !has_std {
            let triple = self.triple();
            ui::note(format_args!(
                "rustup cannot install {triple}, so its standard library is built from source"
            ));
            if !rust_source_dir()?.join("library/std").is_dir() {
                // The compiler of the BPF programs always has the source.
                let rust = toolchain::ensure(workspace).with_context(|| {
                    format!("cannot build the standard library, which `rustup target add {triple}` installs")
                })?;
                other_rustc = Some(rust.rustc);
            }
        }
        for cargo in commands {
            cargo.env(
                format!("CARGO_TARGET_{linker}_UNKNOWN_LINUX_GNU_LINKER"),
                self.tool_name("gcc")?,
            );
            if !has_std {
                // The variable allows the `-Z` flag on a stable compiler.
                cargo.arg("-Zbuild-std").env("RUSTC_BOOTSTRAP", "1");
            }
            if let Some(rustc) = &other_rustc {
                cargo.env("RUSTC", rustc);
            }
        }
        Ok(())
    }

    /// Tries to install the Rust standard library for this target with rustup, if it is missing.
    /// Returns whether the library is installed.
    fn install_rust_std(self) -> Result<bool> {
        let triple = self.triple();
        let mut rustc = Command::new("rustc");
        rustc.args(["--print", "target-libdir", "--target", triple]);
        let directory = PathBuf::from(command::capture(&mut rustc)?.trim());
        if !directory.is_dir() {
            ui::step(format_args!("rustup target add {triple}"));
            command::succeeds(Command::new("rustup").args(["target", "add", triple]));
        }
        Ok(directory.is_dir())
    }
}

/// Returns the directory of the `rust-src` component, which may not be installed.
pub fn rust_source_dir() -> Result<PathBuf> {
    let sysroot = command::capture(Command::new("rustc").args(["--print", "sysroot"]))?;
    Ok(Path::new(sysroot.trim()).join("lib/rustlib/src/rust"))
}
