//! Measures bulk TCP throughput with iperf3.

use std::time::Duration;

use anyhow::Result;

use super::{LoadPath, Measurement};
use overlay_tests::lab::traffic::Iperf;

/// Number of bytes to transfer if the requested duration is below iperf3's minimum of one second.
const SHORT_TRANSFER_BYTES: u64 = 16 << 20;
/// Number of fixed-size transfers to run. Their median is reported, because a single queue overflow
/// can cost a short transfer a third of its rate.
const SHORT_TRANSFER_COUNT: usize = 3;

pub(super) fn run(path: &LoadPath<'_>, streams: u32, duration: Duration) -> Result<Measurement> {
    let iperf = Iperf::new(path.client, path.server, path.address)
        .options(&format!("--parallel {streams}"));
    let result = match duration.as_secs() {
        0 => {
            let mut results = Vec::new();
            for _ in 0..SHORT_TRANSFER_COUNT {
                results.push(iperf.clone().bytes(SHORT_TRANSFER_BYTES).run()?);
            }
            results.sort_by(|a, b| a.bits_per_second.total_cmp(&b.bits_per_second));
            results.swap_remove(SHORT_TRANSFER_COUNT / 2)
        }
        seconds => iperf.seconds(seconds).run()?,
    };
    Ok(Measurement {
        value: result.bits_per_second,
        details: [("retransmits", result.retransmits as f64)].into(),
    })
}
