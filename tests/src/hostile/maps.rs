//! Modifies a node's pinned BPF maps with bpftool, bypassing the agent.
//!
//! Each change also increments the map generation, so that the BPF programs discard their cached
//! lookups.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use overlay_ebpf::abi::{Config, map};
use serde_json::Value;

use crate::lab::{
    Node,
    command::{self, DEFAULT_TIMEOUT},
};

/// Byte offset of `lanes` in a value of the `peers` map. It follows the epoch (4 bytes) and the
/// slot (1 byte).
const PEER_LANES_OFFSET: usize = 5;

/// Byte offset of `peer` in a value of the `sas` map. It follows the direction (4 bytes).
const SA_PEER_OFFSET: usize = 4;

struct Entry {
    key: Vec<u8>,
    value: Vec<u8>,
}

/// Deletes every entry of a hash map. Fails if the map is already empty.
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

/// Copies the first entry of a hash map to a key whose first byte is larger by 100.
pub fn add_stray_entry(node: &Node, map: &str) -> Result<()> {
    let mut entry = dump_entries(node, map)?.into_iter().next();
    let Entry { key, value } = entry.as_mut().context("the map is empty")?;
    key[0] = key[0].wrapping_add(100);
    let (path, key, value) = (node.map_path(map), hex(key), hex(value));
    let line = format!(
        "map update pinned {} key hex {key} value hex {value}",
        path.display()
    );
    run_batch(node, vec![line])
}

/// Overwrites the `config` map with zeros.
pub fn zero_config(node: &Node) -> Result<()> {
    update_values(node, "config", |value| value.fill(0))
}

/// Sets the number of live outbound SAs that `endpoint_tx` sees for every peer, regardless of the
/// SAs that are installed.
pub fn set_lanes(node: &Node, lanes: u8) -> Result<()> {
    update_values(node, "peers", |value| value[PEER_LANES_OFFSET] = lanes)
}

/// Makes `decrypted_rx` attribute every SA to the node `peer`.
pub fn set_sa_peer(node: &Node, peer: u32) -> Result<()> {
    update_values(node, "sas", |value| {
        value[SA_PEER_OFFSET..SA_PEER_OFFSET + 4].copy_from_slice(&peer.to_ne_bytes());
    })
}

/// Makes `underlay_rx_xdp` steer ESP packets across `cpus` CPUs.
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

/// Expires the lease that allows the BPF programs to cache flows.
pub fn expire_flow_lease(node: &Node) -> Result<()> {
    set_flow_lease(node, 0)
}

/// Allows the BPF programs to cache flows until `until`, in nanoseconds of `CLOCK_MONOTONIC`.
pub fn set_flow_lease(node: &Node, until: u64) -> Result<()> {
    update_values(node, "flow_lease", |value| {
        value.copy_from_slice(&until.to_ne_bytes())
    })
}

/// Empties `queued_devices`, as if the host had an asynchronous cipher and no qdisc.
pub fn clear_queued_devices(node: &Node) -> Result<()> {
    update_values(node, "queued_devices", |value| value.fill(0))
}

/// Writes the ifindex of no device into `split_device`.
pub fn corrupt_split_device(node: &Node) -> Result<()> {
    update_values(node, "split_device", |value| value.fill(0x7f))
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

/// Parses a byte array from bpftool's JSON, in which each byte is a string such as `"0x2a"`.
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

/// Runs bpftool commands and increments the map generation. One process runs all commands, because
/// an emulated machine starts processes slowly.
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
