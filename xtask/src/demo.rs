//! `cargo xtask demo`: runs an encrypted three-node cluster, on the host if its kernel supports
//! IPsec and in a VM otherwise.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};

use crate::vm::{self, Guest, Job};
use crate::workspace::Workspace;
use crate::{bpf, build, command, ipsec, preflight, tools, ui, user};

/// The name of the example in `overlay-testbed` that implements the demo.
const DEMO_EXAMPLE: &str = "overlay-demo";
/// Timeout for the demo in QEMU. It is long because the agents run slowly on an emulated CPU.
const QEMU_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Arguments of `demo`.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Run on this machine's kernel even if it does not support IPsec. Without IPsec, the demo
    /// shows that the encrypted network stays closed (its traffic is dropped)
    #[arg(long)]
    host: bool,
    /// Keep the cluster running after the demo and open a shell to explore it
    #[arg(long)]
    keep: bool,
    /// Run in QEMU with Debian's kernel, even if the running kernel or a cached
    /// user-mode kernel could run the demo faster
    #[arg(long, conflicts_with = "host")]
    qemu: bool,
    /// Kernel to boot if the demo needs a VM [default: a cached user-mode kernel, or 6.12]
    #[arg(long, value_enum, value_name = "VERSION")]
    kernel: Option<vm::Kernel>,
    #[command(flatten)]
    build: build::Options,
}

/// Runs the demo and returns its exit status, which is 0 if every check passed.
pub fn run(workspace: &Workspace, arguments: &Arguments) -> Result<i32> {
    let host = preflight::check_running_kernel();
    preflight::ensure_tools(workspace, host.is_err()).map_err(|error| match user::is_root() {
        true => error,
        false => anyhow!(
            "{error:#}\nWithout root, the demo also needs a guest. To avoid that, {}",
            user::privilege_remedy()
        ),
    })?;
    // These tools only inspect the cluster, and Ubuntu has no package with the name `bpftool`.
    for package in ["bpftool", "tcpdump"] {
        if tools::ensure(workspace, &tools::network_tools_from(&[package])).is_err() {
            ui::note(format_args!(
                "the demo runs without {package}, which is not installed"
            ));
        }
    }
    let guest = prepare_guest(workspace, arguments, host)?;
    let directory = compile(workspace, arguments.build)?;
    let (overlay, demo) = (
        directory.join("overlay"),
        directory.join("examples").join(DEMO_EXAMPLE),
    );
    let mut argv = vec![demo.to_string_lossy().into_owned()];
    if arguments.keep {
        argv.push("--keep".to_owned());
    }
    if arguments.host {
        argv.push("--without-ipsec".to_owned());
    }
    let Some(options) = guest else {
        ui::step("running the demo on this kernel");
        let [program, rest @ ..] = argv.as_slice() else {
            bail!("the demo command line is empty");
        };
        // The demo cleans up on SIGTERM. `--pdeathsig` sends that signal when xtask exits.
        let status = Command::new("setpriv")
            .args(["--pdeathsig", "TERM", program])
            .args(rest)
            .env("OVERLAY_BIN", &overlay)
            .status()
            .with_context(|| format!("failed to start {program}"))?;
        return Ok(status.code().unwrap_or(1));
    };
    if arguments.keep {
        let line: Vec<String> = argv.iter().map(|word| command::quote(word)).collect();
        let overlay = command::quote(&overlay.to_string_lossy());
        let line = format!("OVERLAY_BIN={overlay} {}", line.join(" "));
        return vm::run_interactive(workspace, &options, &line);
    }
    let mut job = Job::new(&argv).env("OVERLAY_BIN", &overlay);
    if std::io::IsTerminal::is_terminal(&std::io::stdout()) {
        job = job.env("CLICOLOR_FORCE", "1");
    }
    Guest::boot(workspace, &options)?.run(&job, &mut vm::write_to_stdio)
}

/// Chooses the guest and fetches its kernel; `None` if the demo runs on the running kernel. Never
/// builds a kernel. `host` is the result of checking the running kernel.
fn prepare_guest(
    workspace: &Workspace,
    arguments: &Arguments,
    host: Result<()>,
) -> Result<Option<vm::Options>> {
    let reason = match host {
        checked if arguments.host => return checked.map(|()| None),
        _ if arguments.qemu => "`--qemu` is set".to_owned(),
        Ok(()) if ipsec::is_supported() => return Ok(None),
        Ok(()) => "the running kernel has no IPsec (`--host` runs the rest of the demo)".to_owned(),
        Err(error) => error.to_string(),
    };
    ui::note("the demo cannot use the running kernel, so it tries a guest");
    let guest = preflight::find_guest(workspace, arguments.kernel, arguments.qemu)
        .map_err(|error| anyhow!("the demo needs a guest, because {reason}\n{error:#}"))?;
    ui::note("the times and rates in a guest say nothing about real hardware");
    Ok(Some(vm::Options {
        timeout: QEMU_TIMEOUT,
        icount_if_emulated: true,
        ..guest
    }))
}

/// Builds the agent, the CLI and the demo in one cargo run, and returns their directory.
fn compile(workspace: &Workspace, options: build::Options) -> Result<PathBuf> {
    match options.log {
        true => bpf::build(workspace, true)?,
        false => bpf::embed_current(workspace)?,
    }
    let profile = if options.release {
        "release"
    } else {
        build::QUICK_PROFILE
    };
    let _timed = ui::timed("building the agent and the demo");
    let mut cargo = build::cargo_build(workspace, profile);
    cargo
        // `--workspace` resolves the same features as the basic tests, which reuse this build.
        .args(["--workspace", "--bin=overlay", "--bin=overlay-agent"])
        .args(["--example", DEMO_EXAMPLE])
        // Disabling the default features omits the Kubernetes client.
        .args(["--no-default-features", "--features=overlay-agent/aya-log"]);
    command::run(&mut cargo).context("cannot build the demo")?;
    Ok(workspace.target.join(profile))
}
