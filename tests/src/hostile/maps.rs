//! Entries of pinned maps, changed behind the agent's back with bpftool. The generation advances, so that
//! programs take the change for true.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::abi::{Config, map};
use serde_json::Value;

use crate::lab::{
    Node,
    command::{self, DEFAULT_TIMEOUT},
};

/// Offset of `lanes` in a value of `peers`: epoch (4 bytes), slot, lanes.
const PEER_LANES_OFFSET: usize = 5;

/// Offset of `peer` in a value of `sas`: direction (4 bytes).
const SA_PEER_OFFSET: usize = 4;

struct Entry {
    key: Vec<u8>,
    value: Vec<u8>,
}

/// Deletes every entry of a hash map; an error if there was none.
pub fn clear(node: &Node, map: &str) -> Result<()> {
    let entries = dump_entries(node, map)?;
    ensure!(!entries.is_empty(), "`{map}` was empty already");
    let path = node.map_path(map);
    let lines = entries
        .iter()
        .map(|entry| {
            format!(
                "map delete pinned {} key hex {}",
                path.display(),
                hex(&entry.key)
            )
        })
        .collect();
    run_batch(node, lines)
}

/// Overwrites the configuration with zeros.
pub fn zero_config(node: &Node) -> Result<()> {
    update_values(node, "config", |value| value.fill(0))
}

/// Makes `endpoint_tx` believe that no peer has, or that every peer has, one live outbound SA.
pub fn set_lanes(node: &Node, lanes: u8) -> Result<()> {
    update_values(node, "peers", |value| value[PEER_LANES_OFFSET] = lanes)
}

/// Makes `decrypted_rx` believe that every SA is of another node.
pub fn set_sa_peer(node: &Node, peer: u32) -> Result<()> {
    update_values(node, "sas", |value| {
        value[SA_PEER_OFFSET..SA_PEER_OFFSET + 4].copy_from_slice(&peer.to_ne_bytes());
    })
}

/// Has `underlay_rx_xdp` spread ESP over so many processors.
pub fn enable_cpu_steering(node: &Node, cpus: u16) -> Result<()> {
    let (path, queue) = (
        node.map_path(map::PROCESSORS),
        hex(&[1024_u32.to_ne_bytes(), [0; 4]].concat()),
    );
    let open = |cpu: u32| {
        format!(
            "map update pinned {} key hex {} value hex {queue}",
            path.display(),
            hex(&cpu.to_ne_bytes())
        )
    };
    run_batch(node, (0..cpus.into()).map(open).collect())?;
    update_values(node, map::CONFIG, |value| {
        value[std::mem::offset_of!(Config, processors)..][..2].copy_from_slice(&cpus.to_ne_bytes())
    })
}

/// Ends the time for which the kernel may remember flows.
pub fn expire_flow_lease(node: &Node) -> Result<()> {
    set_flow_lease(node, 0)
}

/// Lets the kernel remember flows until then, nanoseconds of `CLOCK_MONOTONIC`.
pub fn set_flow_lease(node: &Node, until: u64) -> Result<()> {
    update_values(node, "flow_lease", |value| {
        value.copy_from_slice(&until.to_ne_bytes())
    })
}

fn update_values(node: &Node, map: &str, change: impl Fn(&mut [u8])) -> Result<()> {
    let path = node.map_path(map);
    let lines: Vec<String> = dump_entries(node, map)?
        .into_iter()
        .map(|Entry { key, mut value }| {
            change(&mut value);
            format!(
                "map update pinned {} key hex {} value hex {}",
                path.display(),
                hex(&key),
                hex(&value)
            )
        })
        .collect();
    ensure!(!lines.is_empty(), "`{map}` has no entry to change");
    run_batch(node, lines)
}

fn dump_entries(node: &Node, map: &str) -> Result<Vec<Entry>> {
    let mut dump = Command::new("bpftool");
    dump.args(["-j", "map", "dump", "pinned"])
        .arg(node.map_path(map));
    let text = command::capture(&mut dump, DEFAULT_TIMEOUT)?;
    let dumped: Value =
        serde_json::from_str(&text).with_context(|| format!("read the dump of {map}: {text}"))?;
    dumped
        .as_array()
        .into_iter()
        .flatten()
        .map(|entry| {
            let bytes =
                |field| parse_bytes(&entry[field]).with_context(|| format!("{map}: {entry}"));
            Ok(Entry {
                key: bytes("key")?,
                value: bytes("value")?,
            })
        })
        .collect()
}

/// bpftool writes bytes as `"0x2a"`.
fn parse_bytes(value: &Value) -> Option<Vec<u8>> {
    value
        .as_array()?
        .iter()
        .map(|byte| u8::from_str_radix(byte.as_str()?.strip_prefix("0x")?, 16).ok())
        .collect()
}

fn hex(bytes: &[u8]) -> String {
    let words: Vec<String> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    words.join(" ")
}

/// One process for all: an emulated machine starts few in a second.
fn run_batch(node: &Node, mut lines: Vec<String>) -> Result<()> {
    let generation = dump_entries(node, map::GENERATION)?;
    let generation = generation.first().context("`generation` is an array")?;
    let value: [u8; 8] = generation.value[..].try_into()?;
    lines.push(format!(
        "map update pinned {} key hex {} value hex {}",
        node.map_path(map::GENERATION).display(),
        hex(&generation.key),
        hex(&(u64::from_ne_bytes(value) + 1).to_ne_bytes())
    ));
    let mut bpftool = Command::new("bpftool");
    bpftool.args(["batch", "file", "-"]);
    command::capture_with_input(&mut bpftool, &format!("{}\n", lines.join("\n"))).map(drop)
}
