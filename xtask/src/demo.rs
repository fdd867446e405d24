//! `cargo xtask demo`: runs an encrypted three-node cluster, on the host if its kernel supports
//! IPsec and in a VM otherwise.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use crate::vm::{self, Guest, Job};
use crate::workspace::Workspace;
use crate::{bpf, build, command, ipsec, tools, ui, user};

/// The name of the example in the `tests` crate that implements the demo.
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
    /// Kernel to boot if the demo needs a VM
    #[arg(long, value_enum, default_value_t = vm::Kernel::V6_12, value_name = "VERSION")]
    kernel: vm::Kernel,
    #[command(flatten)]
    build: build::Options,
}

/// Runs the demo and returns its exit status, which is 0 if every check passed.
pub fn run(workspace: &Workspace, arguments: &Arguments) -> Result<i32> {
    // Defer this error, so that a non-root user sees the missing tools and the need for root in one
    // message.
    let tools = tools::ensure(workspace, &tools::demo_tools());
    if !user::is_root() {
        bail!(
            "{}the demo needs root to create network namespaces: run `sudo -E env PATH=\"$PATH\" cargo xtask demo`",
            tools
                .err()
                .map(|error| format!("{error:#}\n"))
                .unwrap_or_default()
        );
    }
    tools?;
    let guest = prepare_guest(workspace, arguments)?;
    let directory = compile(workspace, arguments.build, guest.as_ref())?;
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
/// builds a kernel.
fn prepare_guest(workspace: &Workspace, arguments: &Arguments) -> Result<Option<vm::Options>> {
    let kernel = arguments.kernel;
    if arguments.host || (!arguments.qemu && ipsec::is_supported()) {
        return Ok(None);
    }
    if !arguments.qemu {
        ui::note("the running kernel does not support IPsec, so the demo runs in a VM");
        if vm::has_user_mode_kernel(workspace, kernel)? {
            vm::user_mode_kernel(workspace, kernel)?;
            return Ok(Some(vm::Options::user_mode(kernel)));
        }
    }
    vm::fetch(workspace, kernel)?;
    ui::note(
        "the guest runs in QEMU, which needs a slower, optimized build and takes several minutes without KVM; \
         a kernel from `cargo xtask kernel --kernel 6.12` or OVERLAY_KERNELS avoids both",
    );
    Ok(Some(vm::Options {
        timeout: QEMU_TIMEOUT,
        ..vm::Options::new(kernel)
    }))
}

/// Builds the agent, the CLI and the demo in one cargo run, and returns their directory.
fn compile(
    workspace: &Workspace,
    options: build::Options,
    guest: Option<&vm::Options>,
) -> Result<PathBuf> {
    let bpf_object = if options.log {
        bpf::build(workspace, true)?;
        workspace.bpf_object()
    } else {
        bpf::ensure_current(workspace)?
    };
    let in_qemu = guest.is_some_and(|guest| guest.flavour == vm::Flavour::Debian);
    let (profile, directory) = if options.release {
        ("release", "release")
    } else if in_qemu {
        // Three unoptimized agents saturate an emulated CPU, and requests to them time out.
        ("dev", "debug")
    } else {
        ("quick", "quick")
    };
    let _timed = ui::timed("building the agent and the demo");
    let mut cargo = build::cargo_build(workspace, profile);
    cargo
        .args(["--package=overlay-agent", "--package=overlay-testbed"])
        .args(["--bins", "--example", DEMO_EXAMPLE])
        // Disabling the default features omits the Kubernetes client.
        .args(["--no-default-features", "--features=overlay-agent/aya-log"])
        .env("OVERLAY_BPF_OBJECT", bpf_object);
    command::run(&mut cargo).context("cannot build the demo")?;
    Ok(workspace.target.join(directory))
}
