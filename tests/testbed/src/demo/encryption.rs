//! Encrypts the network green under traffic, and shows the wire before and afterwards.

use std::time::Duration;

use anyhow::Result;

use super::{PUBLIC_MESSAGE, print_protocol_bars, report::Report, vni};
use crate::{
    cluster::Cluster,
    lab::{
        command,
        traffic::{Stream, Trickle, UdpEcho, transfer},
        wire::CapturedFrames,
    },
};

/// The limit is long, because an emulated guest needs many seconds for each step.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of bytes that the demo shows from the end of a frame.
const EXCERPT_LEN: usize = 64;

pub fn show(cluster: &Cluster, report: &mut Report) -> Result<()> {
    report.title("Encrypt green while a sends UDP and TCP traffic to b");
    let lab = &cluster.lab;
    let path = (lab.netns("a")?, lab.netns("b")?, lab.ip("b", "green")?);
    let capture_transfer = || {
        let capture = lab.capture()?.without_nonce_check();
        transfer(path.0, path.1, path.2, 64 << 10, PUBLIC_MESSAGE)?;
        capture.stop()
    };
    print_excerpt(&capture_transfer()?, report);

    let echo = UdpEcho::start(path.1, path.2, 7)?;
    let stream = Stream::start(path.0, echo.address, 50, 200, PUBLIC_MESSAGE)?;
    let connection = Trickle::start(path, 4 << 10, Duration::from_millis(100), PUBLIC_MESSAGE)?;
    report.command(1, "overlay network update --encrypted green");
    let mut update = cluster.command(1, &["network", "update", "--encrypted", "green"])?;
    let output = command::run(&mut update, UPDATE_TIMEOUT)?;
    report.print(&output.stderr);
    let wire = capture_transfer()?;
    let (tcp, datagrams) = (connection.stop(), stream.stop()?);

    print_excerpt(&wire, report);
    print_protocol_bars(&wire, report);
    let (readable, vxlan) = (
        wire.count_containing(PUBLIC_MESSAGE),
        wire.vxlan_count(vni(cluster, "green")?),
    );
    let is_usable = wire.check_complete().is_ok() && wire.esp_count() > 0;
    report.check(
        "the message on green is no longer readable",
        output.status.success() && is_usable && readable + vxlan == 0,
        &format!("found in {readable} frames"),
    );
    report.check(
        "no UDP datagram on green was lost",
        datagrams.expect_no_loss().is_ok(),
        &datagrams.summary(),
    );
    report.check_result("the TCP connection on green survived", tcp.map(drop));
    Ok(())
}

/// Prints the last bytes of the largest frame as text.
fn print_excerpt(wire: &CapturedFrames, report: &Report) {
    let largest = wire.frames().max_by_key(|it| it.bytes.len());
    let bytes = largest.map(|it| it.bytes).unwrap_or_default();
    let excerpt = bytes[bytes.len().saturating_sub(EXCERPT_LEN)..].iter();
    let text = excerpt.map(|&it| match it {
        b' '..=b'~' => char::from(it),
        _ => '.',
    });
    report.print(&format!("On the wire: {}", String::from_iter(text)));
}
