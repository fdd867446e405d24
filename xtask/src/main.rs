//! The project's development tool, `cargo xtask`. It installs dependencies, builds, tests,
//! benchmarks and packages the product, and runs the test VMs.

mod ansible;
mod apt;
mod atomic;
mod bench;
mod bpf;
mod bpf_linker;
mod bpf_object;
mod build;
mod cargo_metadata;
mod command;
mod conda;
mod demo;
mod deno;
mod deny;
mod dist;
mod docker;
mod etcd;
mod fuzz;
mod helm;
mod image;
mod ipsec;
mod kubernetes;
mod load;
mod mirror;
mod nomad;
mod package_managers;
mod preflight;
mod previous_release;
mod promtool;
mod rootfs;
mod rustc;
mod setup;
mod sim;
mod store;
mod table;
mod target;
mod test;
mod toolchain;
mod tools;
mod ui;
mod user;
mod verify;
mod vm;
mod workflows;
mod workspace;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Parser, Subcommand};

use crate::workspace::Workspace;

/// Build, test and package the overlay network. Each command sets up the tools that it needs. When
/// run as root on Debian, it installs missing packages. Otherwise it lists them.
#[derive(Debug, Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    verb: XtaskCommand,
}

#[derive(Debug, Subcommand)]
enum XtaskCommand {
    /// Install the dependencies of all commands: packages, the BPF toolchain and VM kernels
    Setup,
    /// Build the BPF programs and the agent that embeds them
    Build(build::Arguments),
    /// Build the eBPF data plane and load it on a network interface of this machine
    Load(load::Arguments),
    /// Unload the eBPF data plane that `load` loaded
    Unload,
    /// Build the Debian package, the RPM, the archive and the Kubernetes image in `target/dist`
    Dist(dist::Arguments),
    /// Check that the BPF verifier accepts every program on the running kernel and the VM kernels,
    /// and print its statistics
    Verify(verify::Arguments),
    /// Start an encrypted three-node cluster and show its traffic on the underlay network
    Demo(demo::Arguments),
    /// Benchmark this project against Docker's data path, the kernel's best case, WireGuard and the
    /// underlay alone
    Bench(bench::Arguments),
    /// Run the basic tests, or with `--full` all tests on the running kernel and in VMs
    Test(test::Arguments),
    /// Fuzz the code that handles untrusted input, and save failing inputs as regression tests
    Fuzz(fuzz::Arguments),
    /// Simulate gossip in clusters of up to 1,000 nodes, then print and plot the results
    Sim(sim::Arguments),
    /// Boot a test VM and run a command or an interactive shell in it
    Vm(vm::Arguments),
    /// Build and cache the user-mode Linux kernels for the test VMs
    Kernel(vm::BuildArguments),
    /// Check the licences, sources and duplicate versions of dependencies with cargo-deny
    Deny(deny::Arguments),
    /// Check the GitHub workflows with actionlint
    LintWorkflows,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    match run(cli.verb) {
        Ok(status) => ExitCode::from(u8::try_from(status).unwrap_or(1)),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(subcommand: XtaskCommand) -> Result<i32> {
    command::complete_path()?;
    let workspace = Workspace::find()?;
    user::note_foreign_clone(&workspace);
    match subcommand {
        XtaskCommand::Setup => setup::run(&workspace).map(|()| 0),
        XtaskCommand::Build(arguments) => build::build(&workspace, arguments).map(|()| 0),
        XtaskCommand::Load(arguments) => load::load(&workspace, &arguments).map(|()| 0),
        XtaskCommand::Unload => load::unload(&workspace).map(|()| 0),
        XtaskCommand::Dist(arguments) => dist::run(&workspace, &arguments).map(|()| 0),
        XtaskCommand::Verify(arguments) => verify::run(&workspace, &arguments).map(|()| 0),
        XtaskCommand::Demo(arguments) => demo::run(&workspace, &arguments),
        XtaskCommand::Bench(arguments) => bench::run(&workspace, &arguments).map(|()| 0),
        XtaskCommand::Test(arguments) => test::run(&workspace, &arguments),
        XtaskCommand::Fuzz(arguments) => fuzz::run(&workspace, &arguments),
        XtaskCommand::Sim(arguments) => sim::run(&workspace, &arguments).map(|()| 0),
        XtaskCommand::Vm(arguments) => vm::run(&workspace, arguments),
        XtaskCommand::Deny(arguments) => deny::run(&workspace, &arguments).map(|()| 0),
        XtaskCommand::LintWorkflows => workflows::lint(&workspace).map(|()| 0),
        XtaskCommand::Kernel(arguments) => vm::build(&workspace, &arguments).map(|()| 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_of_release_0_5_are_accepted() {
        for line in [
            "bench --quick --name=a --only=aes-gcm-wall --details=control --loads=a \
             --competitors=a --rounds=1 --duration=1 --once --kernel=6.1 --release --log",
            "build --release --log",
            "build --keep",
            "demo --host --keep --kernel=6.1 --release --log",
            "demo --qemu",
            "deny",
            "dist --target=amd64,arm64 --dev --image=example.org/overlay:1",
            "fuzz a --minutes=1",
            "kernel --kernel=all --update --out=a",
            "load --iface=a --mode=generic --release --log",
            "setup",
            "sim --sizes=3,25 --seed=1 --loss=0.1 --plot=a",
            "test a --kernel=6.1 --all-kernels --qemu --no-fail-fast --busy=1 --long --release",
            "test --quick --busy --timeout=1",
            "unload",
            "verify --kernel=6.1 --vm-only --release --log",
            "vm --kernel=6.1 --cpus=2 --icount --memory=512 --share=a --timeout=1 --console -- a",
            "vm --user-mode",
        ] {
            let parsed = Cli::try_parse_from(["xtask"].into_iter().chain(line.split(' ')));
            assert!(parsed.is_ok(), "`{line}`: {parsed:?}");
        }
    }
}
