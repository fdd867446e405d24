//! `overlay dataplane keygen`: generates IPsec key files for use with a data-plane file.

use std::{collections::BTreeSet, path::PathBuf, thread};

use anyhow::anyhow;
use overlay_ebpf::abi::{Epoch, PeerIndex, Slot};
use overlay_storage::key_file;

use crate::{CliError, Outcome, human};

/// If the `--out` path contains this placeholder, one file is written per node, containing only
/// that node's keys.
const NODE_PLACEHOLDER: &str = "{node}";

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Numbers that identify the nodes (`index` in their data-plane files), for example 1,2,3
    #[arg(long, value_delimiter = ',', required = true, value_parser = parse_node_index)]
    nodes: Vec<PeerIndex>,
    /// Number of IPsec keys that each node uses in parallel to send to another node. More keys let
    /// more CPUs share the traffic between two nodes, which can raise throughput [default: the
    /// number of CPUs, at most 4]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=16))]
    lanes: Option<u8>,
    /// Version number of this set of keys. `transmit` in the data-plane file selects the keys by
    /// this number and by the slot
    #[arg(long, default_value_t = 1)]
    epoch: u32,
    /// Numbered position in which the kernel holds this set of keys. Use a different slot for each
    /// new set, so that old and new keys can both be installed during a key rotation
    #[arg(long, default_value_t = 0)]
    slot: u8,
    /// Key file to create (mode 0600). If the name contains `{node}`, a separate file is created
    /// for each node
    #[arg(long)]
    out: PathBuf,
    /// Append to the file instead of creating it
    #[arg(long)]
    append: bool,
}

fn parse_node_index(text: &str) -> Result<PeerIndex, String> {
    let index: u32 = text
        .trim()
        .parse()
        .map_err(|_| "not a valid number".to_owned())?;
    PeerIndex::new(index).map_err(|error| error.to_string())
}

pub fn run(arguments: &Arguments) -> Result<Outcome, CliError> {
    let nodes: BTreeSet<PeerIndex> = arguments.nodes.iter().copied().collect();
    if nodes.len() < 2 || nodes.len() != arguments.nodes.len() {
        return Err(CliError::Input(anyhow!(
            "--nodes: specify at least two node indices, without duplicates"
        )));
    }
    let lanes = arguments.lanes.unwrap_or_else(|| {
        let cpus = thread::available_parallelism().map_or(1, usize::from);
        u8::try_from(cpus.min(4)).unwrap_or(4)
    });
    let nodes: Vec<PeerIndex> = nodes.into_iter().collect();
    let keys = key_file::generate(
        &nodes,
        lanes,
        Epoch::new(arguments.epoch),
        Slot::new(arguments.slot),
    )
    .map_err(|error| anyhow!("failed to get random bytes from the kernel: {error}"))?;
    let write = |path: &std::path::Path, keys: &[_]| {
        if arguments.append {
            key_file::append(path, keys)
        } else {
            key_file::create(path, keys)
        }
    };
    let name = arguments.out.to_string_lossy();
    if name.contains(NODE_PLACEHOLDER) {
        for node in nodes {
            let path = PathBuf::from(name.replace(NODE_PLACEHOLDER, &node.to_string()));
            let own: Vec<_> = keys
                .iter()
                .filter(|key| key.sender == node || key.receiver == node)
                .cloned()
                .collect();
            write(&path, &own).map_err(CliError::input)?;
            println!("{}: {} keys for node {node}", path.display(), own.len());
        }
    } else {
        write(&arguments.out, &keys).map_err(CliError::input)?;
        println!(
            "{}: {} keys, {} per node pair and direction, epoch {}, slot {}",
            arguments.out.display(),
            keys.len(),
            human::pluralize(usize::from(lanes), "lane", "lanes"),
            arguments.epoch,
            arguments.slot
        );
    }
    Ok(Outcome::Success)
}
