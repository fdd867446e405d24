//! Downloads packages from any Debian suite without changing this machine's apt state.
//!
//! apt runs with a private state directory. Its sources list is derived from the machine's own, so
//! the machine's mirror, proxy and keys apply, and no mirror host name is hard-coded.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};

use crate::{apt, command, user};

/// The keyring to use if the machine's apt source does not specify a signing key.
const DEBIAN_KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// The variable with the URL of a Debian mirror, for a machine without Debian's apt sources.
const MIRROR_ENV: &str = "OVERLAY_DEBIAN_MIRROR";

/// A downloaded Debian package.
#[derive(Debug)]
pub struct Download {
    pub package: String,
    pub version: String,
    pub deb: PathBuf,
    /// The `.deb` files of the dependencies that are pinned to an exact version. Newer kernels are
    /// split into several such packages.
    pub dependencies: Vec<PathBuf>,
}

/// Downloads into `dir` the dependency of `metapackage` whose name starts with `prefix`. The
/// `suites` are tried in order.
pub fn download(suites: &[&str], metapackage: &str, prefix: &str, dir: &Path) -> Result<Download> {
    let description = format!("package {prefix}…");
    from_first_suite(suites, &description, dir, |apt| {
        apt.download_metapackage_target(metapackage, prefix)
    })
}

/// Downloads `packages` and all their transitive dependencies, including the C library, into `dir`.
pub fn download_all(
    suite: &str,
    architecture: &str,
    packages: &[&str],
    dir: &Path,
) -> Result<Vec<PathBuf>> {
    let mut apt = PrivateApt::new(dir)?;
    apt.options = Vec::from(["", "s"].map(|s| format!("APT::Architecture{s}={architecture}")));
    apt.update(&sources_list(suite)?)?;
    apt.download_all(packages)
}

/// Downloads a source package into `dir`. Returns the path of its `.dsc` file, for `dpkg-source`.
pub fn download_source(suite: &str, package: &str, dir: &Path) -> Result<PathBuf> {
    let apt = PrivateApt::new(dir)?;
    apt.update(&sources_list(suite)?.replacen("deb ", "deb-src ", 1))?;
    apt.run("apt-get", &["-qq", "--download-only", "source", package])?;
    let mut files = fs::read_dir(dir.join("debs"))?
        .flatten()
        .map(|it| it.path());
    files
        .find(|path| path.extension().is_some_and(|it| it == "dsc"))
        .with_context(|| format!("apt-get did not download the source of {package}"))
}

/// Returns the name and version of the kernel package that `metapackage` currently depends on,
/// without downloading that package. The `suites` are tried in order.
pub fn newest_version(suites: &[&str], metapackage: &str, scratch: &Path) -> Result<String> {
    let dir = scratch.join("newest");
    let found = from_first_suite(suites, metapackage, &dir, |apt| {
        let (package, version) = apt.resolve_metapackage(metapackage, "linux-")?;
        Ok(format!("{package} {version}"))
    });
    // Remove the package lists, which are large.
    let _absent = fs::remove_dir_all(&dir);
    found
}

/// Returns an apt sources list for `suite` on this machine's Debian mirror.
pub fn sources_list(suite: &str) -> Result<String> {
    let (source, key) = source_and_key()?;
    Ok(source.to_sources_list(suite, key.as_deref()))
}

/// Checks that this machine can download Debian packages. The error says what is missing.
pub fn check_available() -> Result<()> {
    source_and_key().map(drop)
}

fn source_and_key() -> Result<(AptSource, Option<String>)> {
    let configured = std::env::var(MIRROR_ENV).ok().filter(|it| !it.is_empty());
    let has_apt = ["apt-get", "dpkg-deb"]
        .iter()
        .all(|it| command::find_program(it).is_some());
    if !has_apt || (configured.is_some() && !Path::new(DEBIAN_KEYRING).exists()) {
        apt::install(&[&["apt"], &["dpkg"], &["debian-archive-keyring"]]).with_context(|| {
            format!("downloads from Debian need its tools, and a mirror's URL in {MIRROR_ENV}")
        })?;
    }
    if let Some(uri) = configured {
        ensure!(
            uri.contains(":/") && !uri.contains(char::is_whitespace),
            "{MIRROR_ENV} is not a URL: use the form https://mirror.example/debian"
        );
        let entry = String::new();
        return Ok((AptSource { uri, entry }, None));
    }
    let source = match AptSource::detect() {
        // Container images ship without apt package lists, so fetch the lists and retry.
        Err(_) if user::is_root() => {
            apt::apt_update()?;
            AptSource::detect()?
        }
        source => source?,
    };
    let key = source.location().and_then(|(file, line)| {
        let text = fs::read_to_string(&file).ok()?;
        signed_by(&text, line)
    });
    Ok((source, key))
}

/// Downloads one package into `dir`, without its dependencies.
pub fn download_package(suite: &str, package: &str, dir: &Path) -> Result<PathBuf> {
    from_first_suite(&[suite], package, dir, |apt| apt.download_package(package))
}

/// Calls `get` with a private apt for each suite in turn, and returns the first successful result.
fn from_first_suite<T>(
    suites: &[&str],
    description: &str,
    dir: &Path,
    get: impl Fn(&PrivateApt) -> Result<T>,
) -> Result<T> {
    let (source, key) = source_and_key()?;
    let mut errors = Vec::new();
    for suite in suites {
        let apt = PrivateApt::new(&dir.join(suite))?;
        let result = apt
            .update(&source.to_sources_list(suite, key.as_deref()))
            .and_then(|()| get(&apt));
        match result {
            Ok(result) => return Ok(result),
            Err(error) => errors.push(format!("suite {suite}: {error:#}")),
        }
    }
    bail!(
        "cannot get {description} from this machine's apt mirror; check the network connection\n{}",
        errors.join("\n")
    )
}

/// This machine's apt source for Debian's main archive.
#[derive(Debug, PartialEq, Eq)]
struct AptSource {
    uri: String,
    entry: String,
}

impl AptSource {
    fn detect() -> Result<Self> {
        let targets = command::capture(Command::new("apt-get").args([
            "indextargets",
            "--format",
            "$(ORIGIN)|$(COMPONENT)|$(CODENAME)|$(REPO_URI)|$(SOURCESENTRY)",
            "Created-By: Packages",
        ]))
        .context("failed to query apt for its sources")?;
        Self::from_index_targets(&targets)
    }

    /// Selects the source of the main Debian release from the output of `apt-get indextargets`. The
    /// security and update archives have the same origin, but their codenames have a suffix.
    fn from_index_targets(targets: &str) -> Result<Self> {
        targets
            .lines()
            .filter_map(|line| {
                let mut fields = line.split('|');
                let (origin, component) = (fields.next()?, fields.next()?);
                let (codename, uri, entry) = (fields.next()?, fields.next()?, fields.next()?);
                let release = !codename.contains('-') && !codename.contains('/');
                (origin == "Debian" && component == "main" && release).then(|| Self {
                    uri: uri.to_owned(),
                    entry: entry.to_owned(),
                })
            })
            .next()
            .with_context(|| {
                format!(
                    "apt has no package lists for the main component of a Debian release: run \
                     `apt-get update`, or on another distribution, set {MIRROR_ENV} to the URL of \
                     a Debian mirror"
                )
            })
    }

    /// Returns the file that defines this source, and the number of its line or deb822 stanza.
    fn location(&self) -> Option<(PathBuf, usize)> {
        let (file, number) = self.entry.rsplit_once(':')?;
        Some((file.into(), number.parse().ok()?))
    }

    /// Returns a one-line sources list for `suite` on this mirror.
    fn to_sources_list(&self, suite: &str, key: Option<&str>) -> String {
        let key = key.or_else(|| Path::new(DEBIAN_KEYRING).exists().then_some(DEBIAN_KEYRING));
        let option = key.map_or(String::new(), |key| format!("[signed-by={key}] "));
        format!("deb {option}{} {suite} main\n", self.uri)
    }
}

/// Returns the path of an apt source's signing key, given the `text` of its sources file.
///
/// `number` selects a one-line entry with `[signed-by=…]` or a deb822 stanza with `Signed-By:`,
/// counting from 1. Inline keys are ignored.
fn signed_by(text: &str, number: usize) -> Option<String> {
    let index = number.checked_sub(1)?;
    let file_name = |value: &str| {
        let value = value.trim();
        value.starts_with('/').then(|| value.to_owned())
    };
    if let Some(line) = text
        .lines()
        .nth(index)
        .filter(|line| line.starts_with("deb "))
    {
        let options = line.split_once('[')?.1.split_once(']')?.0;
        return options
            .split_whitespace()
            .find_map(|option| option.strip_prefix("signed-by="))
            .and_then(file_name);
    }
    let mut stanzas = text
        .split("\n\n")
        .filter(|stanza| stanza.lines().any(|l| l.starts_with("URIs:")));
    stanzas
        .nth(index)?
        .lines()
        .find_map(|line| line.strip_prefix("Signed-By:"))
        .and_then(file_name)
}

/// An isolated apt instance. It uses a single sources list and writes only to its own directory.
struct PrivateApt {
    dir: PathBuf,
    options: Vec<String>,
}

impl PrivateApt {
    fn new(dir: &Path) -> Result<Self> {
        for sub in ["lists/partial", "cache/archives/partial", "parts", "debs"] {
            let sub = dir.join(sub);
            fs::create_dir_all(&sub)
                .with_context(|| format!("failed to create {}", sub.display()))?;
        }
        fs::write(dir.join("status"), "").context("failed to write an empty dpkg status file")?;
        Ok(Self {
            dir: dir.to_owned(),
            options: Vec::new(),
        })
    }

    fn run(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let mut apt = Command::new(program);
        let mut set = |key: &str, value: &Path| {
            apt.arg("-o").arg(format!("{key}={}", value.display()));
        };
        set("Dir::State", &self.dir);
        set("Dir::State::status", &self.dir.join("status"));
        set("Dir::Cache", &self.dir.join("cache"));
        set("Dir::Etc::sourcelist", &self.dir.join("sources.list"));
        set("Dir::Etc::sourceparts", &self.dir.join("parts"));
        set("Dir::Etc::preferencesparts", &self.dir.join("parts"));
        // Download only the package lists, without translations or application metadata.
        for option in [
            "Acquire::Languages=none",
            // By default, apt only warns about an unreachable mirror.
            "APT::Update::Error-Mode=any",
            "Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false",
            "Acquire::IndexTargets::deb::CNF::DefaultEnabled=false",
        ] {
            apt.args(["-o", option]);
        }
        for option in &self.options {
            apt.args(["-o", option]);
        }
        if user::is_root() {
            // apt's unprivileged download user may not have access to the download directory.
            apt.args(["-o", "APT::Sandbox::User=root"]);
        }
        let output = apt
            .args(arguments)
            .env("LC_ALL", "C")
            .current_dir(self.dir.join("debs"))
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("failed to start {program}"))?;
        if !output.status.success() {
            // Omit the `-o` options from the message, because they do not help the user.
            bail!(
                "`{program} {}` failed: {}",
                arguments.join(" "),
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    fn update(&self, list: &str) -> Result<()> {
        fs::write(self.dir.join("sources.list"), list)
            .context("failed to write the sources list")?;
        self.run("apt-get", &["-qq", "update"]).map(drop)
    }

    fn resolve_metapackage(&self, metapackage: &str, prefix: &str) -> Result<(String, String)> {
        let depends = self.run("apt-cache", &["show", metapackage])?;
        find_exact_dependency(&depends, prefix).with_context(|| {
            format!("{metapackage} does not depend on any {prefix}… package in this suite")
        })
    }

    fn download_metapackage_target(&self, metapackage: &str, prefix: &str) -> Result<Download> {
        let (package, version) = self.resolve_metapackage(metapackage, prefix)?;
        let exact = format!("{package}={version}");
        let deb = self.download_package(&exact)?;
        let shown = self.run("apt-cache", &["show", &exact])?;
        for (part, version) in exact_dependencies(&shown) {
            self.download_package(&format!("{part}={version}"))?;
        }
        let mut dependencies = list_debs(&self.dir.join("debs"))?;
        dependencies.retain(|part| *part != deb);
        Ok(Download {
            package,
            version,
            deb,
            dependencies,
        })
    }

    fn download_package(&self, package: &str) -> Result<PathBuf> {
        self.run("apt-get", &["-qq", "download", package])?;
        let mut debs = list_debs(&self.dir.join("debs"))?;
        debs.pop()
            .with_context(|| format!("apt-get did not download {package}"))
    }

    /// Downloads `packages` with all their transitive dependencies. apt skips none of them, because
    /// this instance's dpkg status file is empty.
    fn download_all(&self, packages: &[&str]) -> Result<Vec<PathBuf>> {
        let mut install = vec!["-qq", "-y", "--download-only", "--no-install-recommends"];
        install.push("install");
        install.extend(packages);
        self.run("apt-get", &install)?;
        list_debs(&self.dir.join("cache/archives"))
    }
}

/// Returns the sorted paths of the `.deb` files in `directory`.
fn list_debs(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut debs: Vec<PathBuf> = fs::read_dir(directory)
        .with_context(|| format!("failed to list {}", directory.display()))?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.extension().is_some_and(|extension| extension == "deb"))
        .collect();
    debs.sort();
    Ok(debs)
}

/// Finds the first dependency of the form `NAME (= VERSION)` whose name starts with `prefix`, in
/// the output of `apt-cache show`.
fn find_exact_dependency(show: &str, prefix: &str) -> Option<(String, String)> {
    let (name, version) = exact_dependencies(show).find(|(name, _)| name.starts_with(prefix))?;
    Some((name.to_owned(), version.to_owned()))
}

fn exact_dependencies(show: &str) -> impl Iterator<Item = (&str, &str)> {
    show.lines()
        .filter_map(|line| line.strip_prefix("Depends: "))
        .flat_map(|depends| depends.split(", "))
        .filter_map(|depend| depend.strip_suffix(')')?.split_once(" (= "))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGETS: &str = "\
|main|nodistro|http://a.invalid/node/|/etc/apt/sources.list.d/node.sources:1
Debian|main|bookworm-updates|http://m.invalid/debian/|/etc/apt/sources.list.d/debian.sources:1
Debian|main|bookworm-security|http://m.invalid/debian-security/|/etc/apt/sources.list.d/debian.sources:2
Debian|main|bookworm|http://m.invalid/debian/|/etc/apt/sources.list.d/debian.sources:1
";

    #[test]
    fn apt_source_of_the_main_debian_release_is_selected() {
        let source = AptSource::from_index_targets(TARGETS).expect("found");
        assert_eq!(source.uri, "http://m.invalid/debian/");
        assert_eq!(
            source.location(),
            Some((PathBuf::from("/etc/apt/sources.list.d/debian.sources"), 1))
        );
        assert_eq!(
            source.to_sources_list("bookworm-backports", Some("/k.gpg")),
            "deb [signed-by=/k.gpg] http://m.invalid/debian/ bookworm-backports main\n"
        );
    }

    #[test]
    fn missing_debian_source_error_has_remedy() {
        let error = AptSource::from_index_targets("Ubuntu|main|noble|http://u.invalid/|/x:1\n")
            .expect_err("none");
        assert!(error.to_string().contains(MIRROR_ENV), "{error}");
    }

    #[test]
    fn finds_signing_key_in_deb822_stanza() {
        let text = "Types: deb\n# note\nURIs: http://m.invalid/debian\nSuites: bookworm\n\
                    Signed-By: /a.gpg\n\nTypes: deb\nURIs: http://m.invalid/s\nSigned-By: /b.gpg\n";
        assert_eq!(signed_by(text, 1).as_deref(), Some("/a.gpg"));
        assert_eq!(signed_by(text, 2).as_deref(), Some("/b.gpg"));
        assert_eq!(signed_by(text, 3), None);
    }

    #[test]
    fn finds_signing_key_in_one_line_source() {
        let text = "# main\ndeb [arch=amd64 signed-by=/k.gpg] http://m.invalid/d bookworm main\n\
                    deb http://m.invalid/d bookworm main\n";
        assert_eq!(signed_by(text, 2).as_deref(), Some("/k.gpg"));
        assert_eq!(signed_by(text, 3), None);
    }

    #[test]
    fn inline_signing_key_is_ignored() {
        let text = "URIs: http://m.invalid/debian\nSigned-By:\n -----BEGIN PGP\n .\n";
        assert_eq!(signed_by(text, 1), None);
    }

    #[test]
    fn metapackage_resolves_to_kernel_package() {
        let show = "Package: linux-image-cloud-amd64\n\
                    Depends: linux-image-6.12.95+deb12-cloud-amd64 (= 6.12.95-1~bpo12+1)\n";
        assert_eq!(
            find_exact_dependency(show, "linux-image-6.12."),
            Some((
                "linux-image-6.12.95+deb12-cloud-amd64".to_owned(),
                "6.12.95-1~bpo12+1".to_owned()
            ))
        );
        assert_eq!(find_exact_dependency(show, "linux-image-6.1."), None);
    }
}
