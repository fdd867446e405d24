//! Assembles the files that the packages install, with their installation paths.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};

use super::release::Release;
use super::{crates, licences, sbom};
use crate::atomic::create_dir_atomically;
use crate::command;
use crate::target::Target;
use crate::workspace::Workspace;

/// The installation path of the agent's configuration file, which the administrator may edit.
pub const CONFIG_PATH: &str = "etc/overlay/overlay-agent.toml";

/// The binary that every package installs in `usr/bin`. It also acts as the programs in [`LINKS`].
pub const AGENT: &str = "overlay-agent";
const CLI: &str = "overlay";
const KUBERNETES_AGENT: &str = "overlay-agent-kubernetes";

/// The names in `usr/bin` that are links to [`AGENT`].
const LINKS: [&str; 2] = [CLI, KUBERNETES_AGENT];

/// The file name of the network plugin for Podman and containerd. Their Debian builds look for it
/// in [`PLUGIN_DIRECTORIES`].
pub const PLUGIN: &str = "ovl";
const PLUGIN_DIRECTORIES: [&str; 2] = ["usr/lib/cni", "usr/lib/netavark"];
/// The files that define the network `ovl` for containerd and Podman, as pairs of repository path
/// and installation path.
pub const PLUGIN_FILES: [(&str, &str); 2] = [
    (
        "overlay-agent/packaging/cni/99-ovl.conflist",
        "etc/cni/net.d/99-ovl.conflist",
    ),
    (
        "overlay-agent/packaging/cni/ovl.json",
        "etc/containers/networks/ovl.json",
    ),
];

/// The binaries in the container image, as pairs of file name and installation path.
pub const IMAGE_PROGRAMS: [(&str, &str); 2] = [
    (AGENT, "usr/bin/overlay-agent"),
    (PLUGIN, "usr/lib/cni/ovl"),
];

/// Files that are installed unchanged, as pairs of repository path and installation path. The paths
/// must match `docs/install.md`.
const STATIC_FILES: [(&str, &str); 7] = [
    ("docs/overlay-agent.toml", CONFIG_PATH),
    (
        "overlay-agent/packaging/systemd/overlay-agent.service",
        "usr/lib/systemd/system/overlay-agent.service",
    ),
    (
        "overlay-agent/packaging/systemd/overlay-docker.socket",
        "usr/lib/systemd/system/overlay-docker.socket",
    ),
    (
        "overlay-agent/packaging/systemd/overlay-routes.service",
        "usr/lib/systemd/system/overlay-routes.service",
    ),
    (
        "overlay-agent/packaging/systemd/overlay.sysctl.conf",
        "usr/lib/sysctl.d/60-overlay.conf",
    ),
    (
        "overlay-agent/packaging/systemd/overlay.network",
        "usr/lib/systemd/network/00-overlay.network",
    ),
    (
        "overlay-agent/packaging/systemd/overlay.sysusers.conf",
        "usr/lib/sysusers.d/overlay.conf",
    ),
];

/// The path at which each shell looks for a command's completions. `%` is replaced with the
/// command's name.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/%"),
    ("fish", "usr/share/fish/vendor_completions.d/%.fish"),
    ("zsh", "usr/share/zsh/vendor-completions/_%"),
];

/// The repository directory that contains the manual, the alert rules and the dashboard.
const DOCS_SOURCE_DIR: &str = "docs";

const DOCS_INSTALL_DIR: &str = "usr/share/doc/overlay";

/// The repository directory that contains the files that we ship.
const PACKAGING_DIR: &str = "overlay-agent/packaging/";

/// The directories in [`PACKAGING_DIR`] that are installed with the manual.
const DOCUMENTED_DIRS: [&str; 3] = ["ansible", "cni", "systemd"];

/// The Ansible roles, as a path in [`PACKAGING_DIR`].
const ROLES_SOURCE_DIR: &str = "ansible/roles";

/// A directory in Ansible's default search path for roles.
const ROLES_INSTALL_DIR: &str = "usr/share/ansible/roles";

const COPYRIGHT_TEMPLATE: &str = include_str!("../../../overlay-agent/packaging/debian/copyright");

/// The content of an installed file: bytes in memory, the path of an executable to copy, or the
/// target of a symbolic link.
#[derive(Debug)]
enum Content {
    Text(Vec<u8>),
    Program(PathBuf),
    Link(&'static str),
}

/// The files to install, keyed by installation path without the leading `/`.
#[derive(Debug, Default)]
pub struct InstallTree(BTreeMap<String, Content>);

/// The inputs of [`collect`] that vary between packages.
#[derive(Debug)]
pub struct Sources<'a> {
    /// The directory that contains the binaries to package.
    pub programs: &'a Path,
    /// A directory of binaries that can run on this machine, to generate manual pages and
    /// completions. It differs from `programs` only when cross-compiling.
    pub native_programs: &'a Path,
    /// If set, replaces the default agent configuration from the repository.
    pub configuration: Option<Vec<u8>>,
}

/// Collects all files of a package: binaries, configuration, systemd units, documentation, licences
/// and the SBOM.
pub fn collect(
    workspace: &Workspace,
    target: Target,
    release: &Release,
    sources: Sources<'_>,
) -> Result<InstallTree> {
    let Sources {
        programs,
        native_programs,
        configuration,
    } = sources;
    let mut files = InstallTree::default();
    files.add_program(AGENT, programs.join(AGENT));
    files.add_links();
    let mut copied = STATIC_FILES.to_vec();
    if programs.join(PLUGIN).exists() {
        copied.extend(PLUGIN_FILES);
        for directory in PLUGIN_DIRECTORIES {
            files.0.insert(
                format!("{directory}/{PLUGIN}"),
                Content::Program(programs.join(PLUGIN)),
            );
        }
    }
    for (source, destination) in copied {
        let source = workspace.root.join(source);
        let text =
            fs::read(&source).with_context(|| format!("failed to read {}", source.display()))?;
        files.add_file(destination, text);
    }
    if let Some(text) = configuration {
        files.add_file(CONFIG_PATH, text);
    }
    files.add_completions(native_programs)?;
    files.add_man_pages(workspace, native_programs)?;
    files.add_manual(workspace)?;
    files.add_licences_and_sbom(workspace, target, release)?;
    Ok(files)
}

/// Collects the project's files in the container image: the agent, the CNI plugin that the agent
/// installs on its Node, the licences and the SBOM.
pub fn collect_for_image(
    workspace: &Workspace,
    target: Target,
    release: &Release,
    programs: &Path,
) -> Result<InstallTree> {
    let mut files = InstallTree::default();
    for (name, destination) in IMAGE_PROGRAMS {
        let program = Content::Program(programs.join(name));
        files.0.insert(destination.to_owned(), program);
    }
    files.add_links();
    files.add_licences_and_sbom(workspace, target, release)?;
    Ok(files)
}

impl InstallTree {
    pub fn add_file(&mut self, destination: &str, text: impl Into<Vec<u8>>) {
        self.0
            .insert(destination.to_owned(), Content::Text(text.into()));
    }

    pub fn add_program(&mut self, name: &str, source: PathBuf) {
        let destination = format!("usr/bin/{name}");
        self.0.insert(destination, Content::Program(source));
    }

    pub fn add_links(&mut self) {
        for name in LINKS {
            let destination = format!("usr/bin/{name}");
            self.0.insert(destination, Content::Link(AGENT));
        }
    }

    fn add_licences_and_sbom(
        &mut self,
        workspace: &Workspace,
        target: Target,
        release: &Release,
    ) -> Result<()> {
        let crates = crates::collect(workspace, target)?;
        self.add_file(
            &format!("{DOCS_INSTALL_DIR}/copyright"),
            copyright(workspace)?,
        );
        self.add_file(
            &format!("{DOCS_INSTALL_DIR}/licences-of-crates.txt.gz"),
            gzip(licences::render(&crates)?.as_bytes())?,
        );
        self.add_file(
            &format!("{DOCS_INSTALL_DIR}/overlay.cdx.json"),
            sbom::render(&crates, release)?,
        );
        Ok(())
    }

    fn add_manual(&mut self, workspace: &Workspace) -> Result<()> {
        self.add_docs(&workspace.root.join(DOCS_SOURCE_DIR), Path::new(""))?;
        let packaging = workspace.root.join(PACKAGING_DIR);
        DOCUMENTED_DIRS
            .iter()
            .try_for_each(|it| self.add_docs(&packaging, Path::new(it)))
    }

    /// Recursively adds the files in `relative_dir` of `root` to the installed documentation.
    fn add_docs(&mut self, root: &Path, relative_dir: &Path) -> Result<()> {
        let directory = root.join(relative_dir);
        let reading = || format!("failed to read {}", directory.display());
        for entry in fs::read_dir(&directory).with_context(reading)? {
            let entry = entry.with_context(reading)?;
            let path = relative_dir.join(entry.file_name());
            if entry.file_type().with_context(reading)?.is_dir() {
                // Running the Ansible role can leave compiled Python files in the repository.
                if entry.file_name() != "__pycache__" {
                    self.add_docs(root, &path)?;
                }
                continue;
            }
            let mut text = fs::read(entry.path()).with_context(reading)?;
            if path.extension().is_some_and(|it| it == "md") {
                // The files that these links point to are installed beside the pages.
                let page = String::from_utf8(text).with_context(reading)?;
                text = page
                    .replace(&format!("../{PACKAGING_DIR}"), "")
                    .into_bytes();
            }
            self.add_file(&docs_destination(&path), text);
        }
        Ok(())
    }

    fn add_completions(&mut self, programs: &Path) -> Result<()> {
        for name in [CLI, AGENT] {
            for (shell, destination) in COMPLETIONS {
                let mut command = program_command(programs, name);
                let text = command::capture(command.args(["completions", shell]))?;
                self.add_file(&destination.replace('%', name), text);
            }
        }
        Ok(())
    }

    fn add_man_pages(&mut self, workspace: &Workspace, programs: &Path) -> Result<()> {
        let pages = workspace.cache_dir().join("manual");
        create_dir_atomically(&pages, |pages| {
            let mut command = program_command(programs, CLI);
            command::capture(command.args(["man", "--out"]).arg(pages)).map(drop)
        })?;
        for page in
            fs::read_dir(&pages).with_context(|| format!("failed to list {}", pages.display()))?
        {
            let page = page?;
            let destination = format!("usr/share/man/man1/{}.gz", page.file_name().display());
            self.add_file(&destination, gzip(&fs::read(page.path())?)?);
        }
        fs::remove_dir_all(&pages).with_context(|| format!("failed to remove {}", pages.display()))
    }

    /// Writes all files under the directory `root`, with fixed permissions.
    pub fn write(&self, root: &Path) -> Result<()> {
        for (name, content) in &self.0 {
            let destination = root.join(name);
            match content {
                Content::Text(text) => {
                    write(&destination, text)?;
                    set_mode(&destination, 0o644)?;
                }
                Content::Program(source) => {
                    create_parent_dirs(&destination)?;
                    fs::copy(source, &destination)
                        .with_context(|| format!("failed to copy {}", source.display()))?;
                    set_mode(&destination, 0o755)?;
                }
                Content::Link(target) => {
                    create_parent_dirs(&destination)?;
                    symlink(target, &destination)
                        .with_context(|| format!("failed to create {}", destination.display()))?;
                }
            }
        }
        // Set the directory modes explicitly, so that they do not depend on the umask.
        let directories = self
            .0
            .keys()
            .flat_map(|name| Path::new(name).ancestors().skip(1));
        for directory in directories {
            set_mode(&root.join(directory), 0o755)?;
        }
        Ok(())
    }
}

/// Returns a command that runs the binary `name` in `programs`, or else the agent under that name.
fn program_command(programs: &Path, name: &str) -> Command {
    let has_own_binary = programs.join(name).exists();
    let mut command = Command::new(programs.join(if has_own_binary { name } else { AGENT }));
    command.arg0(name);
    command
}

/// Returns the installation path of a file, given its path in [`DOCS_SOURCE_DIR`] or
/// [`PACKAGING_DIR`].
fn docs_destination(path: &Path) -> String {
    match path.strip_prefix(ROLES_SOURCE_DIR) {
        Ok(inside) => format!("{ROLES_INSTALL_DIR}/{}", inside.display()),
        Err(_) => format!("{DOCS_INSTALL_DIR}/{}", path.display()),
    }
}

pub fn set_mode(path: &Path, mode: u32) -> Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
        .with_context(|| format!("failed to set the mode of {}", path.display()))
}

/// Writes a file, creating its parent directories if necessary.
pub fn write(destination: &Path, text: &[u8]) -> Result<()> {
    create_parent_dirs(destination)?;
    fs::write(destination, text)
        .with_context(|| format!("failed to write {}", destination.display()))
}

fn create_parent_dirs(path: &Path) -> Result<()> {
    let directory = path
        .parent()
        .context("the file path has no parent directory")?;
    fs::create_dir_all(directory)
        .with_context(|| format!("failed to create {}", directory.display()))
}

/// Generates the package's `copyright` file in Debian's machine-readable format, including the
/// licence text.
fn copyright(workspace: &Workspace) -> Result<String> {
    let path = workspace.root.join("LICENSE-MIT");
    let text =
        fs::read_to_string(&path).with_context(|| format!("failed to read {}", path.display()))?;
    let lines = text
        .lines()
        .skip_while(|line| !line.starts_with("Permission"));
    let indented = lines.map(|line| match line {
        "" => " .\n".to_owned(),
        line => format!(" {line}\n"),
    });
    let holder = text
        .lines()
        .find_map(|line| line.strip_prefix("Copyright (c) "))
        .with_context(|| format!("{} does not contain a copyright line", path.display()))?;
    Ok(COPYRIGHT_TEMPLATE
        .replace("@HOLDER@", holder)
        .replace("@MIT@\n", &indented.collect::<String>()))
}

/// Compresses `text` reproducibly: the gzip header has no file name or timestamp.
pub fn gzip(text: &[u8]) -> Result<Vec<u8>> {
    let mut gzip = Command::new("gzip");
    gzip.args(["--no-name", "--best"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    let mut running = gzip.spawn().context("failed to start gzip")?;
    let mut input = running
        .stdin
        .take()
        .context("failed to open the standard input of gzip")?;
    std::thread::scope(|scope| {
        let fed = scope.spawn(move || std::io::Write::write_all(&mut input, text));
        let output = running
            .wait_with_output()
            .context("failed to wait for gzip")?;
        anyhow::ensure!(output.status.success(), "gzip failed ({})", output.status);
        fed.join()
            .map_err(|_| anyhow::anyhow!("the thread that writes to gzip panicked"))?
            .context("failed to write to gzip")?;
        Ok(output.stdout)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_has_the_ansible_role_where_ansible_looks_for_roles() {
        use crate::dist::{Compression, archive};

        let mut files = InstallTree::default();
        let workspace = Workspace::find().unwrap();
        files.add_manual(&workspace).unwrap();
        let out = std::env::temp_dir().join(format!("overlay-role-{}", std::process::id()));
        let stage = out.join("overlay");
        files.write(&stage).unwrap();
        let page = fs::read_to_string(stage.join(DOCS_INSTALL_DIR).join("ansible.md")).unwrap();
        assert!(page.contains("](ansible/site.yml)"));
        let release = Release {
            version: "1".to_owned(),
            epoch: 0,
        };
        let archive = archive::build(&stage, &release, Compression::Fast, &out).unwrap();
        let listing = command::capture(Command::new("tar").arg("-tf").arg(archive)).unwrap();
        fs::remove_dir_all(&out).unwrap();
        for path in [
            "overlay/usr/share/ansible/roles/overlay/tasks/main.yml",
            "overlay/usr/share/ansible/roles/overlay/filter_plugins/overlay_host.py",
            "overlay/usr/share/doc/overlay/ansible/site.yml",
            "overlay/usr/share/doc/overlay/cni/99-ovl.conflist",
            "overlay/usr/share/doc/overlay/systemd/overlay-agent.service",
        ] {
            assert!(listing.lines().any(|line| line == path), "{path}");
        }
    }

    #[test]
    fn other_command_names_are_relative_links_to_the_agent() {
        let mut files = InstallTree::default();
        files.add_program(AGENT, command::find_program("true").unwrap());
        files.add_links();
        let root = std::env::temp_dir().join(format!("overlay-links-{}", std::process::id()));
        files.write(&root).unwrap();
        let bin = root.join("usr/bin");
        let targets = LINKS.map(|name| fs::read_link(bin.join(name)).unwrap());
        let mode = fs::metadata(bin.join(AGENT)).unwrap().permissions().mode();
        fs::remove_dir_all(&root).unwrap();
        assert_eq!(targets, [AGENT; 2].map(PathBuf::from));
        assert_eq!(mode & 0o777, 0o755);
    }

    #[test]
    fn install_paths_match_install_guide() {
        let manual = crate::workspace::read_doc("install.md");
        for (source, destination) in STATIC_FILES {
            let line = format!("install -D -m 644 {source} /{destination}");
            assert!(manual.lines().any(|known| known == line), "{line}");
        }
    }
}
