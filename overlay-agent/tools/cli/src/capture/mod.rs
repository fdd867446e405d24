//! `overlay capture`: writes the traffic of this node's containers in one network to a pcapng file,
//! with the drop reason of each dropped packet.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    io::{self, BufWriter, IsTerminal as _, Write},
    num::NonZeroU64,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, anyhow};
use overlay_api::endpoint::{Endpoint, EndpointQuery};
use overlay_dataplane::dropped;
use overlay_ebpf::abi::{Direction, DroppedPacket, Vni};
use overlay_kernel::bpf::{self, RingBufReader};
use overlay_storage::Directories;
use tokio::{
    sync::mpsc,
    time::{MissedTickBehavior, interval, sleep},
};

use self::{
    pcapng::CaptureFile,
    reorder::{CapturedPacket, PacketDirection, ReorderBuffer},
    tap::Tap,
};
use super::{CliError, Context, Outcome, human, open_pinned, secret_file, values};

mod pcapng;
mod reorder;
mod tap;

/// How often the output is flushed, so that a program that follows the file sees new packets.
const FLUSH_INTERVAL: Duration = Duration::from_millis(200);
/// How long a packet is buffered before it is written. Packets with earlier timestamps may still
/// arrive from other sources during this time.
const REORDER_DELAY: Duration = Duration::from_millis(400);
/// How often the capture checks for added and removed endpoints. Each check also renews
/// [`DROP_CAPTURE_LEASE`], so this interval must be shorter than the lease.
const ENDPOINT_POLL_INTERVAL: Duration = Duration::from_secs(1);
const DROP_CAPTURE_LEASE: Duration = Duration::from_secs(5);
/// Maximum number of packets queued between the interface readers and the file writer.
const PACKET_QUEUE_CAPACITY: usize = 4096;
/// Larger than any packet, including a GSO packet that has not been segmented yet.
const MAX_SNAPLEN: u32 = 262_144;

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Network name or VXLAN ID (VNI)
    network: String,
    /// pcapng file to create (mode 0600), or `-` for standard output, for example to pipe into
    /// `wireshark -k -i -`
    #[arg(short, long, value_name = "FILE")]
    out: PathBuf,
    /// Capture only the traffic of this endpoint (can be repeated)
    #[arg(short, long = "endpoint", value_name = "NAME")]
    endpoints: Vec<String>,
    /// Stop after this many packets
    #[arg(short, long)]
    count: Option<NonZeroU64>,
    /// Stop after this duration, such as 30s [default: run until interrupted]
    #[arg(short, long, value_parser = values::parse_duration)]
    duration: Option<Duration>,
    /// Maximum number of bytes to save from each packet
    #[arg(short, long, value_name = "BYTES", default_value_t = MAX_SNAPLEN, value_parser = clap::value_parser!(u32).range(14..=i64::from(MAX_SNAPLEN)))]
    snaplen: u32,
}

pub async fn run(
    mut context: Context,
    directories: &Directories,
    arguments: &Arguments,
) -> Result<Outcome, CliError> {
    if !rustix::process::geteuid().is_root() {
        return Err(CliError::Runtime(anyhow!(
            "capturing container traffic requires root privileges: run the command as root"
        )));
    }
    let network = context.client.network(&arguments.network).await?.network;
    let vxlan_port = open_pinned(directories)?.maps().config.get()?;
    let vxlan_port = vxlan_port
        .context("the data plane is not set up yet: run `overlay status` to see why")?
        .port;
    let name = network.name.to_string();
    let query = EndpointQuery {
        network: Some(name.clone()),
        all: false,
    };
    let local_endpoints = context.client.endpoints(&query).await?;
    let mut requested = arguments.endpoints.iter();
    if let Some(missing) =
        requested.find(|requested| local_endpoints.iter().all(|it| it.name != **requested))
    {
        return Err(CliError::Input(anyhow!(
            "this node has no endpoint `{missing}` in network {name}: run `overlay endpoint ls` \
             to list the endpoints"
        )));
    }
    let _lock = acquire_capture_lock(&directories.run)?;
    let mut capture = Capture {
        file: CaptureFile::new(BufWriter::new(open_output(&arguments.out)?))?,
        reorder: ReorderBuffer::default(),
        arguments,
        vxlan_port,
        written: 0,
        dropped: 0,
    };
    // pcapng interface 0 holds the packets that were dropped before they reached a container.
    capture.file.add_interface(
        &name,
        "packets dropped before they reached a container",
        arguments.snaplen,
    )?;

    bpf::enable_capture(&directories.pins, network.vni, DROP_CAPTURE_LEASE)?;
    let mut drops = RingBufReader::open_captured(&directories.pins)?;
    // Discard records that an earlier capture left in the ring buffer.
    while drops.try_next().is_some() {}
    let (sender, mut receiver) = mpsc::channel(PACKET_QUEUE_CAPACITY);
    let mut taps = Taps {
        sender,
        open: BTreeMap::new(),
        missed: 0,
    };
    let deadline = sleep(arguments.duration.unwrap_or(Duration::MAX));
    let (mut flush_timer, mut poll_timer) =
        (interval(FLUSH_INTERVAL), interval(ENDPOINT_POLL_INTERVAL));
    flush_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    poll_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let interrupted = tokio::signal::ctrl_c();
    tokio::pin!(interrupted, deadline);
    loop {
        tokio::select! {
            biased;
            interrupted = &mut interrupted => {
                interrupted?;
                break;
            }
            () = &mut deadline => break,
            _ = poll_timer.tick() => {
                bpf::enable_capture(&directories.pins, network.vni, DROP_CAPTURE_LEASE)?;
                // If the agent is briefly unavailable, keep capturing on the current endpoints.
                if let Ok(endpoints) = context.client.endpoints(&query).await {
                    taps.sync(endpoints, &mut capture).await?;
                }
            }
            _ = flush_timer.tick() => {
                if capture.write_until(now().saturating_sub(REORDER_DELAY))? {
                    break;
                }
            }
            Some(packet) = receiver.recv() => capture.reorder.push_seen(packet),
            dropped = drops.next() => {
                if let Ok(packet) = dropped {
                    capture.record_drop(&packet, network.vni);
                }
            }
        }
    }
    bpf::enable_capture(&directories.pins, network.vni, Duration::ZERO)?;
    taps.close();
    while let Ok(packet) = receiver.try_recv() {
        capture.reorder.push_seen(packet);
    }
    capture.write_until(Duration::MAX)?;
    let (written, dropped) = (capture.written, capture.dropped);
    context.terminal.eprint_line(format!(
        "overlay: captured {} in network {name}, of which the data plane dropped {dropped}",
        human::pluralize_u64(written, "packet", "packets")
    ))?;
    if taps.missed > 0 {
        context.terminal.eprint_line(format!(
            "overlay: the capture is missing {} that arrived too fast: use a smaller --snaplen, \
             or capture fewer endpoints",
            human::pluralize_u64(taps.missed, "packet", "packets")
        ))?;
    }
    Ok(Outcome::Success)
}

struct Capture<'a> {
    file: CaptureFile<BufWriter<Box<dyn Write>>>,
    reorder: ReorderBuffer,
    arguments: &'a Arguments,
    vxlan_port: u16,
    written: u64,
    dropped: u64,
}

impl Capture<'_> {
    fn record_drop(&mut self, packet: &DroppedPacket, vni: Vni) {
        let Some(frame) =
            dropped::inner_frame(packet, self.vxlan_port).filter(|_| packet.vni == vni.get())
        else {
            return;
        };
        let direction = match packet.direction {
            Direction::FromEndpoint => PacketDirection::Sent,
            _ => PacketDirection::Received,
        };
        let outer_len = packet.shown as usize - frame.len();
        let age = bpf::monotonic_now().saturating_sub(Duration::from_nanos(packet.time));
        let limit = frame.len().min(self.arguments.snaplen as usize);
        self.reorder.push_dropped(CapturedPacket {
            time: now().saturating_sub(age),
            interface: 0,
            direction,
            length: packet.length.saturating_sub(outer_len as u32),
            bytes: frame[..limit].to_vec(),
            drop_reason: Some(format!(
                "{} ({})",
                packet.reason.text(),
                packet.reason.name()
            )),
        });
    }

    /// Writes the buffered packets with timestamps up to `until`. Returns `true` once the `--count`
    /// limit is reached.
    fn write_until(&mut self, until: Duration) -> Result<bool, CliError> {
        let limit = self.arguments.count.map_or(u64::MAX, NonZeroU64::get);
        let is_filtered = !self.arguments.endpoints.is_empty();
        for packet in self.reorder.drain_until(until) {
            // pcapng interface 0 holds dropped packets that were not seen on any of the requested
            // endpoints.
            if is_filtered && packet.interface == 0 {
                continue;
            }
            if self.written == limit {
                break;
            }
            self.file.write(&packet)?;
            self.written += 1;
            self.dropped += u64::from(packet.drop_reason.is_some());
        }
        self.file.flush()?;
        Ok(self.written == limit)
    }
}

/// The set of container interfaces that are being captured.
struct Taps {
    sender: mpsc::Sender<CapturedPacket>,
    open: BTreeMap<String, Tap>,
    missed: u64,
}

impl Taps {
    /// Opens a tap for each selected endpoint in `endpoints`, and closes the taps of all other
    /// endpoints.
    async fn sync(
        &mut self,
        endpoints: Vec<Endpoint>,
        capture: &mut Capture<'_>,
    ) -> Result<(), CliError> {
        let requested = &capture.arguments.endpoints;
        let endpoints = endpoints
            .into_iter()
            .filter(|endpoint| requested.is_empty() || requested.contains(&endpoint.name));
        let mut open = BTreeMap::new();
        for endpoint in endpoints {
            let (Some(netns), Some(interface)) = (endpoint.netns, endpoint.interface) else {
                continue;
            };
            if let Some(tap) = self.open.remove(&endpoint.name) {
                if tap.is_attached_to(&netns, &interface) {
                    open.insert(endpoint.name, tap);
                    continue;
                }
                self.missed += tap.close();
            }
            let limit = capture.arguments.snaplen;
            match tap::TapSocket::open(&netns, &interface).await {
                Ok(source) => {
                    let description = format!("{interface} in {netns}");
                    let interface_id =
                        capture
                            .file
                            .add_interface(&endpoint.name, &description, limit)?;
                    let tap = source.spawn_reader(interface_id, limit, self.sender.clone())?;
                    open.insert(endpoint.name, tap);
                }
                Err(error) => {
                    tracing::warn!(endpoint = %endpoint.name, %error, "cannot capture on this endpoint yet; retrying");
                }
            }
        }
        let removed = std::mem::replace(&mut self.open, open);
        self.missed += removed.into_values().map(Tap::close).sum::<u64>();
        Ok(())
    }

    fn close(&mut self) {
        let open = std::mem::take(&mut self.open);
        self.missed += open.into_values().map(Tap::close).sum::<u64>();
    }
}

fn now() -> Duration {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.unwrap_or_default()
}

/// Ensures that only one capture runs on this host, because the ring buffer delivers each dropped
/// packet to only one reader.
fn acquire_capture_lock(run: &Path) -> Result<File, CliError> {
    let path = run.join("capture.lock");
    let mut options = OpenOptions::new();
    let file = options
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(&path);
    let file = file.with_context(|| format!("cannot open {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(_) => Err(CliError::Runtime(anyhow!(
            "another `overlay capture` is running on this host: stop it first"
        ))),
    }
}

fn open_output(path: &Path) -> Result<Box<dyn Write>, CliError> {
    if path == Path::new("-") {
        let out = io::stdout();
        if out.is_terminal() {
            return Err(CliError::Input(anyhow!(
                "cannot write captured packets to a terminal: specify a file, or pipe the output \
                 to a program (`| wireshark -k -i -`)"
            )));
        }
        return Ok(Box::new(out));
    }
    Ok(Box::new(secret_file::create(path)?))
}
