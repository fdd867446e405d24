//! `overlay dataplane load`: loads the BPF programs and attaches them to an underlay interface,
//! without configuring any networks.

use overlay_dataplane::{
    desired::MapSizes,
    objects::{Attachment, Program},
};
use overlay_kernel::{
    bpf::Bpf,
    devices::links::{self, LinkLayer},
    rtnl,
};
use overlay_storage::Directories;

use crate::{CliError, Outcome};

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Host network interface that carries the traffic to other nodes
    #[arg(long, value_name = "IF")]
    iface: String,
    /// How to attach XDP, the kernel's fast path for received packets: in the network driver
    /// (native), in the kernel's slower driver-independent code (generic), or not at all (off)
    #[arg(long, value_enum, default_value_t = XdpModeArgument::Native)]
    mode: XdpModeArgument,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum XdpModeArgument {
    Native,
    Generic,
    Off,
}

pub async fn run(directories: &Directories, arguments: &Arguments) -> Result<Outcome, CliError> {
    let rtnl = rtnl::Handle::open()?;
    let device = links::get(&rtnl, &arguments.iface)
        .await
        .map_err(CliError::input)?;
    let programs = match device.link_layer {
        LinkLayer::Ethernet => vec![
            Some(Program::UnderlayAudit),
            Some(Program::UnderlayRx),
            match arguments.mode {
                XdpModeArgument::Native => Some(Program::UnderlayRxXdpNative),
                XdpModeArgument::Generic => Some(Program::UnderlayRxXdpGeneric),
                XdpModeArgument::Off => None,
            },
        ],
        // The XDP program parses only Ethernet.
        LinkLayer::None => vec![Some(Program::UnderlayAuditL3), Some(Program::UnderlayRx)],
        LinkLayer::Other(kind) => {
            return Err(CliError::input(anyhow::anyhow!(
                "{} has link-layer type {kind}, which the BPF programs cannot parse: use an \
                 Ethernet or IP device",
                device.name
            )));
        }
    };
    let mut bpf = Bpf::load(&directories.pins, &MapSizes::default())?;
    let before = bpf.observe_attachments()?;
    for program in programs.into_iter().flatten() {
        let attachment = Attachment {
            program,
            device: arguments.iface.clone(),
        };
        if let Err(error) = bpf.attach(&attachment, device.index) {
            // Do not leave a partially attached data plane behind. If programs were attached before
            // this command ran, leave them in place.
            if before.is_empty() {
                bpf.clear()?;
            }
            return Err(error.into());
        }
        println!("attached {program} to {}", arguments.iface);
    }
    println!("pinned under {}", directories.pins.display());
    Ok(Outcome::Success)
}
