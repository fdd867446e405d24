//! Runs a real etcd cluster on a lab's switch, with TLS and client certificates.
//!
//! The members run in the underlay's network namespace. Every node can reach them, except while it
//! is partitioned from the switch.

mod certificates;
mod data;
mod faults;

use std::{
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};

pub use self::certificates::{Authority, Credentials};
use crate::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT},
    lab::{
        Lab, Spec,
        command::{self, BackgroundProcess},
        eventually,
    },
    log_tail::last_lines,
};

/// The address in the members' client URLs. They also listen on other addresses of the switch.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 200);
/// A host name that every certificate is valid for.
pub const HOST_NAME: &str = "etcd.test";
/// The key prefix of a cluster that was created without `--store-prefix`.
pub const DEFAULT_PREFIX: &str = "/overlay";

/// The common name in [`Etcd::client`]. etcd grants all access to this user.
const CLIENT_NAME: &str = "root";
/// The size limit of the database. It is small, so that a test can reach it quickly.
const QUOTA_BYTES: usize = 32 << 20;

/// An etcd release that `cargo xtask test` provides.
#[derive(Debug, Clone, Copy)]
pub enum Version {
    V3_4,
    V3_5,
}

impl Version {
    /// Returns the directory that contains `etcd` and `etcdctl`.
    fn directory(self) -> Result<PathBuf> {
        let variable = match self {
            Self::V3_4 => "OVERLAY_ETCD_3_4",
            Self::V3_5 => "OVERLAY_ETCD_3_5",
        };
        let directory = std::env::var_os(variable).map(PathBuf::from);
        directory.with_context(|| format!("{variable} is not set: use `cargo xtask test`"))
    }
}

/// An etcd cluster. Its members are killed when it is dropped.
pub struct Etcd {
    /// The files with which a client is admitted.
    pub client: Credentials,
    server: Credentials,
    authority: Authority,
    programs: PathBuf,
    netns: PathBuf,
    directory: PathBuf,
    /// The process of each member, or `None` while the member is down.
    members: Vec<Option<BackgroundProcess>>,
}

impl Etcd {
    /// Starts an empty cluster, and waits until it serves requests. A lab can have only one.
    pub fn up(lab: &Lab, version: Version, members: usize) -> Result<Self> {
        lab.underlay.add_switch_address(ADDRESS)?;
        let directory = lab.directory().join("etcd");
        let authority = Authority::create(&directory)?;
        let mut etcd = Self {
            client: authority.issue(CLIENT_NAME)?,
            server: authority.issue(&ADDRESS.to_string())?,
            authority,
            programs: version.directory()?,
            netns: lab.underlay.netns.path(),
            directory,
            members: (0..members).map(|_| None).collect(),
        };
        etcd.start()?;
        Ok(etcd)
    }

    /// Returns the comma-separated client URLs of all members.
    pub fn urls(&self) -> String {
        let urls: Vec<String> = (0..self.members.len()).map(client_url).collect();
        urls.join(",")
    }

    /// Returns the URLs and the `--store-*` options with which `overlay` reaches `prefix`. They can
    /// follow `--store` or `store move`.
    pub fn location(&self, prefix: &str) -> Vec<String> {
        location(&self.urls(), prefix, &self.client)
    }

    /// Like [`Self::location`], but with the second client port of the first member.
    pub fn second_location(&self, prefix: &str) -> Vec<String> {
        let url = format!("https://{ADDRESS}:{}", second_client_port(0));
        location(&url, prefix, &self.client)
    }

    /// Returns the nftables match for the traffic to the first client port of the first member.
    pub fn first_port_match() -> String {
        format!("ip daddr {ADDRESS} tcp dport {}", client_port(0))
    }

    /// Starts the members that are down, and waits until all members serve requests.
    pub fn start(&mut self) -> Result<()> {
        for member in 0..self.members.len() {
            if self.members[member].is_none() {
                let process = BackgroundProcess::spawn(&mut self.member_command(member))?;
                self.members[member] = Some(process);
            }
        }
        for member in 0..self.members.len() {
            let url = client_url(member);
            let ready = eventually(SETTLE_TIMEOUT, || self.etcdctl_at(&url, &["get", "/"]));
            ready.with_context(|| {
                let output = self.members[member].take().map(BackgroundProcess::kill);
                let log = output.map(|output| output.stderr).unwrap_or_default();
                format!("etcd member {member} does not start:\n{}", last_lines(&log))
            })?;
        }
        Ok(())
    }

    /// Replaces the CA and all certificates at their paths, and restarts the members with them.
    pub fn renew_certificates(&mut self) -> Result<()> {
        self.stop();
        for file in [&self.client.key, &self.server.key] {
            fs::remove_file(file)?;
        }
        self.authority = Authority::create(&self.directory)?;
        self.authority.issue(CLIENT_NAME)?;
        self.authority.issue(&ADDRESS.to_string())?;
        self.start()
    }

    /// Kills all members. They keep their data.
    pub fn stop(&mut self) {
        self.members.fill_with(|| None);
    }

    /// Saves a snapshot of the database under `name`, and returns its path.
    pub fn save_snapshot(&self, name: &str) -> Result<PathBuf> {
        let path = self.directory.join(format!("{name}.snapshot"));
        let file = path.display().to_string();
        self.etcdctl_at(&client_url(0), &["snapshot", "save", &file])?;
        Ok(path)
    }

    /// Replaces the data of all members with a snapshot, and starts them.
    pub fn restore_snapshot(&mut self, snapshot: &Path) -> Result<()> {
        self.stop();
        for member in 0..self.members.len() {
            fs::remove_dir_all(self.data_dir(member))?;
            let mut etcdctl = self.bare_etcdctl();
            etcdctl.args(["snapshot", "restore"]).arg(snapshot);
            command::capture(etcdctl.args(self.member_options(member)), COMMAND_TIMEOUT)?;
        }
        self.start()
    }

    fn data_dir(&self, member: usize) -> PathBuf {
        self.directory.join(format!("m{member}"))
    }

    /// Returns the options that identify a member, for `etcd` and `etcdctl snapshot restore`.
    fn member_options(&self, member: usize) -> [String; 4] {
        let all = (0..self.members.len()).map(|it| format!("m{it}={}", peer_url(it)));
        [
            format!("--name=m{member}"),
            format!("--data-dir={}", self.data_dir(member).display()),
            format!("--initial-cluster={}", all.collect::<Vec<_>>().join(",")),
            format!("--initial-advertise-peer-urls={}", peer_url(member)),
        ]
    }

    fn member_command(&self, member: usize) -> Command {
        let mut etcd = self.in_netns();
        etcd.args(["setpriv", "--clear-groups"])
            .arg(format!("--regid={}", group_id(member)))
            .args(["env", "-i"])
            .arg(self.programs.join("etcd"))
            .args(self.member_options(member))
            .args(["--client-cert-auth", "--logger=zap"])
            .args([
                format!("--listen-peer-urls={}", peer_url(member)),
                format!(
                    "--listen-client-urls=https://0.0.0.0:{},https://0.0.0.0:{}",
                    client_port(member),
                    second_client_port(member)
                ),
                format!("--advertise-client-urls={}", client_url(member)),
                format!("--trusted-ca-file={}", self.server.ca.display()),
                format!("--cert-file={}", self.server.cert.display()),
                format!("--key-file={}", self.server.key.display()),
                format!("--quota-backend-bytes={QUOTA_BYTES}"),
            ]);
        etcd
    }

    /// Runs `etcdctl` against all members and returns its output, which is JSON for most commands.
    fn etcdctl(&self, arguments: &[&str]) -> Result<String> {
        self.etcdctl_at(&self.urls(), arguments)
    }

    fn etcdctl_at(&self, urls: &str, arguments: &[&str]) -> Result<String> {
        command::capture(self.client_command(urls).args(arguments), COMMAND_TIMEOUT)
    }

    fn client_command(&self, urls: &str) -> Command {
        let mut etcdctl = self.bare_etcdctl();
        etcdctl
            .args(["--command-timeout=30s", "--write-out=json"])
            .args([
                format!("--endpoints={urls}"),
                format!("--cacert={}", self.client.ca.display()),
                format!("--cert={}", self.client.cert.display()),
                format!("--key={}", self.client.key.display()),
            ]);
        etcdctl
    }

    /// Returns a command that runs its arguments in the members' network namespace.
    fn in_netns(&self) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.netns.display()));
        command
    }

    fn bare_etcdctl(&self) -> Command {
        let mut command = self.in_netns();
        // etcd's programs would obey this machine's proxy settings and `ETCD*` variables.
        command
            .args(["env", "-i"])
            .arg(self.programs.join("etcdctl"));
        command
    }
}

/// Like [`Etcd::location`], but with the given URLs and files.
pub fn location(urls: &str, prefix: &str, files: &Credentials) -> Vec<String> {
    let mut words = vec![
        urls.to_owned(),
        format!("--store-ca={}", files.ca.display()),
        format!("--store-cert={}", files.cert.display()),
        format!("--store-key={}", files.key.display()),
    ];
    if prefix != DEFAULT_PREFIX {
        words.push(format!("--store-prefix={prefix}"));
    }
    words
}

/// Returns the arguments in `before`, followed by a location.
pub fn arguments<'a>(before: &[&'a str], location: &'a [String]) -> Vec<&'a str> {
    let location = location.iter().map(String::as_str);
    before.iter().copied().chain(location).collect()
}

/// Returns the cluster key in the output of an `overlay` command.
pub fn find_cluster_key(output: &str) -> Result<String> {
    let mut words = output.split_whitespace();
    let key = words.find(|word| word.starts_with("OVLCLU-1-"));
    key.map(str::to_owned)
        .with_context(|| format!("there is no cluster key in: {output}"))
}

/// Like [`Cluster::with_managers`], but keeps the state in a new etcd cluster. Also returns the
/// cluster key.
pub fn start_cluster(
    spec: Spec,
    managers: u32,
    version: Version,
    members: usize,
) -> Result<(Cluster, Etcd, String)> {
    let mut cluster = Cluster::new(spec)?;
    let etcd = Etcd::up(&cluster.lab, version, members)?;
    let location = etcd.location(DEFAULT_PREFIX);
    let output = cluster.form(managers, &arguments(&["--store"], &location))?;
    ensure!(
        !etcd.dump(DEFAULT_PREFIX)?.is_empty(),
        "the cluster wrote nothing to etcd"
    );
    Ok((cluster, etcd, find_cluster_key(&output)?))
}

fn client_port(member: usize) -> usize {
    2379 + 2 * member
}

fn second_client_port(member: usize) -> usize {
    client_port(member) + 100
}

fn peer_port(member: usize) -> usize {
    client_port(member) + 1
}

fn client_url(member: usize) -> String {
    format!("https://{ADDRESS}:{}", client_port(member))
}

fn peer_url(member: usize) -> String {
    format!("http://127.0.0.1:{}", peer_port(member))
}

/// Returns the group that a member runs in, by which firewall rules recognize its connections.
fn group_id(member: usize) -> usize {
    52_000 + member
}
