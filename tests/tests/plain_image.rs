//! Tests that the container image contains only what the agent needs, and that its programs work
//! with those files alone.

use std::{
    collections::BTreeSet, fs, net::UdpSocket, os::unix::fs::PermissionsExt as _, process::Command,
    thread,
};

use anyhow::{Context as _, Result, ensure};
use overlay_kernel::ethtool;
use overlay_tests::{
    image::UnpackedImage,
    lab::{
        Netns,
        command::{self, DEFAULT_TIMEOUT},
    },
};

const OWN_PROGRAMS: [&str; 2] = ["usr/bin/overlay-agent", "usr/lib/cni/ovl"];
const IPTABLES: &str = "usr/sbin/xtables-legacy-multi";
const STATUS_DIRECTORY: &str = "var/lib/dpkg/status.d";

/// The files that no package's file list has, apart from the programs and the package metadata.
/// Debian does not list configuration files.
const UNLISTED_FILES: [&str; 9] = [
    "etc/debian_version",
    "etc/group",
    "etc/nsswitch.conf",
    "etc/overlay-image",
    "etc/passwd",
    "etc/protocols",
    "usr/share/doc/overlay/copyright",
    "usr/share/doc/overlay/licences-of-crates.txt.gz",
    "usr/share/doc/overlay/overlay.cdx.json",
];

/// Maximum size in bytes of all files except the project's programs. Debian pads each arm64 library
/// to 64 KiB.
const MAX_BASE_SIZE: u64 = if cfg!(target_arch = "aarch64") {
    14_000_000
} else {
    7_000_000
};

/// Rules of the kinds that kube-proxy and host firewalls create.
const FOREIGN_RULES: &str = "*filter
-A FORWARD -m conntrack --ctstate INVALID -m comment --comment foreign -j DROP
-A FORWARD -m mark --mark 0x4000/0x4000 -j ACCEPT
-A INPUT -p tcp -m multiport --dports 80,443 -m addrtype --dst-type LOCAL -j REJECT
-A INPUT -p esp -j ACCEPT
COMMIT
";

#[test]
fn image_has_only_the_needed_files_and_its_programs_run() -> Result<()> {
    let image = UnpackedImage::from_env("OVERLAY_IMAGE")?;
    check_files(&image)?;
    let netns = image.create_netns()?;
    check_own_programs(&image, &netns)?;
    check_iptables_lists_foreign_rules(&image, &netns)?;
    check_host_names_resolve(&image, &netns)?;
    check_offloads_are_read_without_ethtool(&netns)?;
    check_driver_and_queues_are_read_without_ethtool(&netns)
}

fn run(image: &UnpackedImage, netns: &Netns, line: &str) -> Result<String> {
    command::capture(&mut image.command(netns, line), DEFAULT_TIMEOUT)
}

fn check_files(image: &UnpackedImage) -> Result<()> {
    let root = image.root();
    let mut find = Command::new("find");
    find.arg(&root).args(["-type", "f", "-printf", "%P\\n"]);
    let listing = command::capture(&mut find, DEFAULT_TIMEOUT)?;

    let mut unowned: BTreeSet<&str> = listing.lines().collect();
    let (mut programs, mut base_size) = (BTreeSet::new(), 0);
    for file in listing.lines() {
        let metadata = fs::metadata(root.join(file))?;
        if metadata.permissions().mode() & 0o111 != 0 && !file.contains(".so") {
            programs.insert(file);
        }
        if !OWN_PROGRAMS.contains(&file) {
            base_size += metadata.len();
        }
    }
    let expected = BTreeSet::from_iter(OWN_PROGRAMS.into_iter().chain([IPTABLES]));
    ensure!(programs == expected, "{programs:?}");
    println!("the image has {base_size} bytes apart from the project's programs");
    ensure!(base_size <= MAX_BASE_SIZE, "{base_size} bytes:\n{listing}");

    // A vulnerability scanner must find a package with a version for each file from Debian.
    let status_files = listing
        .lines()
        .filter(|file| file.starts_with(STATUS_DIRECTORY));
    for status in status_files.filter_map(|file| file.strip_suffix(".md5sums")) {
        let package = status.rsplit('/').next().context("no package name")?;
        let control = fs::read_to_string(root.join(status))?;
        ensure!(control.contains("\nVersion: "), "{package}: {control}");
        let copyright = root.join(format!("usr/share/doc/{package}/copyright"));
        ensure!(copyright.is_file(), "{package} has no copyright file");
        for line in fs::read_to_string(root.join(format!("{status}.md5sums")))?.lines() {
            let (_, file) = line.split_once("  ").context("no file name")?;
            let is_present = unowned.remove(file) || unowned.remove(&*format!("usr/{file}"));
            ensure!(is_present, "{package} lists the missing file {file}");
        }
    }
    unowned.retain(|file| !file.starts_with(STATUS_DIRECTORY) && !OWN_PROGRAMS.contains(file));
    ensure!(unowned == UNLISTED_FILES.into(), "{unowned:?}");
    let release = fs::read_to_string(root.join("etc/os-release"))?;
    ensure!(release.contains("ID=debian"), "{release}");
    Ok(())
}

fn check_own_programs(image: &UnpackedImage, netns: &Netns) -> Result<()> {
    for program in ["overlay", "/usr/bin/overlay", "overlay-agent"] {
        let name = program.trim_start_matches("/usr/bin/");
        let version = run(image, netns, &format!("{program} --version"))?;
        ensure!(version.starts_with(&format!("{name} ")), "{version}");
    }
    run(image, netns, "overlay status --help")?;
    let config = run(image, netns, "overlay-agent check-config")?;
    ensure!(config.contains("[kubernetes]"), "{config}");

    // The plugin runs on the Node, whose libraries may differ, so it must not need any.
    let mut plugin = netns.command("chroot");
    plugin.arg(image.root().join("usr/lib/cni")).arg("/ovl");
    let input = r#"{"cniVersion": "1.1.0"}"#;
    let versions = command::capture_with_input(plugin.env("CNI_COMMAND", "VERSION"), input)?;
    ensure!(versions.contains("supportedVersions"), "{versions}");
    Ok(())
}

fn check_iptables_lists_foreign_rules(image: &UnpackedImage, netns: &Netns) -> Result<()> {
    for program in ["iptables-legacy", "ip6tables-legacy"] {
        let mut restore = netns.command(format!("{program}-restore"));
        command::capture_with_input(restore.arg("-w"), FOREIGN_RULES)?;
        let accept = "-w -I FORWARD -m mark --mark 1 -m comment --comment own -j ACCEPT";
        run(image, netns, &format!("{program} {accept}"))?;
        // The comments hold the time of the listing.
        let rules = |listing: String| {
            let lines = listing.lines().filter(|line| !line.starts_with('#'));
            lines.collect::<Vec<_>>().join("\n")
        };
        let listed = rules(run(image, netns, &format!("{program}-save -t filter"))?);
        let expected = rules(netns.run(&format!("{program}-save"), "-t filter")?);
        ensure!(
            listed == expected && listed.matches("-A ").count() == 5,
            "{listed}\n{expected}"
        );
    }
    Ok(())
}

/// The agent resolves the API server's name with the C library. iptables uses the same functions,
/// and needs no cluster.
fn check_host_names_resolve(image: &UnpackedImage, netns: &Netns) -> Result<()> {
    let etc = image.root().join("etc");
    fs::write(etc.join("hosts"), "192.0.2.1 file.test\n")?;
    fs::write(etc.join("resolv.conf"), "nameserver 127.0.0.1\n")?;
    let server = netns.enter(|| UdpSocket::bind("127.0.0.1:53"))??;
    server.set_read_timeout(Some(DEFAULT_TIMEOUT))?;
    // The thread exits after the timeout, or with the test process.
    thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = server.recv_from(&mut query) {
            let mut response = query[..length].to_vec();
            // Set the response flag, and append one A record for the name in the question.
            (response[2], response[7]) = (0x85, 1);
            response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 192, 0, 2, 2]);
            let _ignored = server.send_to(&response, client);
        }
    });
    let add = "iptables-legacy -w -A OUTPUT -s file.test -d dns.test";
    run(image, netns, add)?;
    let listed = netns.run("iptables-legacy", "-w -S OUTPUT")?;
    ensure!(
        listed.contains("-s 192.0.2.1/32 -d 192.0.2.2/32"),
        "{listed}"
    );
    Ok(())
}

fn check_driver_and_queues_are_read_without_ethtool(netns: &Netns) -> Result<()> {
    netns.ip("link add queues numtxqueues 4 numrxqueues 4 type veth peer name queues-peer")?;
    netns.run("ethtool", "-L queues rx 2")?;
    let driver = netns.enter(|| ethtool::driver("queues"))??;
    ensure!(driver == "veth", "the driver is {driver:?}");
    let queues = netns.enter(|| ethtool::receive_queues("queues"))?;
    let expected = ethtool::ReceiveQueues { used: 2, max: 4 };
    ensure!(queues == Some(expected), "the queues are {queues:?}");
    ensure!(!netns.enter(|| ethtool::is_lro_enabled("queues"))??);
    Ok(())
}

fn check_offloads_are_read_without_ethtool(netns: &Netns) -> Result<()> {
    netns.ip("link add nic type veth peer name wire")?;
    for disabled in [
        "tx-udp_tnl-segmentation",
        "tcp-segmentation-offload",
        "generic-segmentation-offload",
    ] {
        let read = || netns.enter(|| ethtool::segmentation_offloads("nic"));
        let mut expected = read()??;
        let before = expected.insert(disabled.to_owned(), false);
        ensure!(before == Some(true), "{disabled} was {before:?}");
        netns.run("ethtool", &format!("-K nic {disabled} off"))?;
        let found = read()??;
        ensure!(found == expected, "without {disabled}: {found:?}");
    }
    Ok(())
}
