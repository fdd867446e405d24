//! Builds the upstream Kubernetes end-to-end test suite and its `agnhost` image. The only available
//! source is Debian 12's package of Kubernetes 1.20.2.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use serde_json::json;

use crate::image::OciImage;
use crate::target::Target;
use crate::workspace::Workspace;
use crate::{command, mirror, rootfs, tools, ui};

const DEBIAN_SUITE: &str = "bookworm";
/// Part of the cache key. Increment it whenever the output of [`build`] changes.
const RECIPE_VERSION: &str = "1";

const TOOLS: &[tools::Tool] = &[tools::Tool {
    probe: &["dpkg-source"],
    packages: &["dpkg-dev"],
    purpose: "unpacks the source of the Kubernetes test suite",
}];

/// The packages whose tools the suite runs inside its pods, in addition to `agnhost`.
const POD_PACKAGES: [&str; 13] = [
    "bind9-dnsutils",
    "bash",
    "coreutils",
    "curl",
    "dash",
    "gawk",
    "grep",
    "hostname",
    "iproute2",
    "iputils-ping",
    "libc-bin",
    "netcat-openbsd",
    "sed",
];

/// Returns a cached directory that contains `e2e.test` and `agnhost.tar`, building both on first
/// use.
pub fn build(workspace: &Workspace) -> Result<PathBuf> {
    workspace
        .store
        .get_or_create("kubernetes-suite", &[RECIPE_VERSION], |entry| {
            tools::ensure(workspace, TOOLS)?;
            let _timed = ui::timed("building the Kubernetes test suite (first run only)");
            let scratch = entry.join("scratch");
            let source = scratch.join("src/k8s.io/kubernetes");
            fs::create_dir_all(scratch.join("src/k8s.io"))?;
            let description =
                mirror::download_source(DEBIAN_SUITE, "kubernetes", &scratch.join("apt"))?;
            let mut unpack = Command::new("dpkg-source");
            command::capture(
                unpack
                    .args(["--no-check", "-x"])
                    .args([&description, &source]),
            )?;
            let files = scratch.join("image");
            rootfs::copy_tree(
                &rootfs::fetch_minimal(workspace, DEBIAN_SUITE, Target::native()?, &POD_PACKAGES)?,
                &files,
            )?;
            compile(workspace, &scratch, &source, [&files, entry])?;
            build_agnhost_image(&source, &files, &entry.join("agnhost.tar"))?;
            fs::remove_dir_all(&scratch)
                .with_context(|| format!("failed to remove {}", scratch.display()))
        })
}

fn compile(
    workspace: &Workspace,
    scratch: &Path,
    source: &Path,
    [for_agnhost, for_suite]: [&Path; 2],
) -> Result<()> {
    let root = rootfs::fetch_minimal(
        workspace,
        DEBIAN_SUITE,
        Target::native()?,
        &["golang-1.19-go"],
    )?;
    let root = root.join("usr/lib/go-1.19");
    let cache = std::env::var_os("GOCACHE").map_or_else(|| scratch.join("cache"), PathBuf::from);
    let go = |subcommand: &[&str], package: &str, out: PathBuf| {
        let mut go = Command::new(root.join("bin/go"));
        go.args(subcommand)
            .args(["-trimpath", "-ldflags=-s -w", "-o"])
            .args([out.as_os_str(), package.as_ref()])
            .current_dir(source)
            .envs([("GOROOT", &*root), ("GOPATH", scratch), ("GOCACHE", &cache)])
            .envs([
                ("GO111MODULE", "off"),
                ("CGO_ENABLED", "0"),
                ("GOFLAGS", ""),
            ]);
        command::run(&mut go)
    };
    // Stub out the generated file assets. Only specs that this project does not run read them.
    let stub = "package generated\nimport \"os\"\n\
                func Asset(string) ([]byte, error) { return nil, os.ErrNotExist }\n\
                func AssetNames() []string { return nil }\n";
    fs::write(source.join("test/e2e/generated/bindata.go"), stub)?;
    go(
        &["build"],
        "./test/images/agnhost",
        for_agnhost.join("agnhost"),
    )?;
    go(
        &["test", "-c", "-vet=off"],
        "./test/e2e",
        for_suite.join("e2e.test"),
    )
}

fn build_agnhost_image(source: &Path, files: &Path, archive: &Path) -> Result<()> {
    for (to, link) in [
        ("agnhost", "agnhost-2"),
        ("gawk", "usr/bin/awk"),
        ("nc.openbsd", "usr/bin/nc"),
    ] {
        symlink(to, files.join(link))?;
    }
    for directory in ["tmp", "uploads"] {
        fs::create_dir_all(files.join(directory))?;
    }
    for name in ["localhost.crt", "localhost.key"] {
        fs::copy(
            source.join("test/images/agnhost/porter").join(name),
            files.join(name),
        )?;
    }
    let image = OciImage {
        name: "localhost/agnhost:2.21",
        config: json!({"Entrypoint": ["/agnhost"], "Cmd": ["pause"], "Env": ["PATH=/usr/sbin:/usr/bin:/"]}),
        epoch: 0,
        compressed: false,
    };
    image.pack(&[(Target::native()?, files)], archive)
}
