//! Counts the kernel objects and process resources that a node holds, for tests that detect leaks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use aya::maps::{MapInfo, MapType};
use overlay_ebpf::abi::map;
use serde_json::Value;

use super::Agent;
use crate::lab::{Node, command};

/// Number of kernel objects of a node by kind, such as `SAs` or `entries of map peers`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelObjects(pub BTreeMap<String, usize>);

impl KernelObjects {
    pub fn read(node: &Node) -> Result<Self> {
        let mut counts = count_map_entries(node)?;
        for (kind, arguments) in [
            ("SAs", "-o xfrm state"),
            ("XFRM policies", "-o xfrm policy"),
            ("network devices", "-o link"),
        ] {
            counts.insert(kind.to_owned(), node.netns.ip(arguments)?.lines().count());
        }
        let links = node.map_path(map::CONFIG).with_file_name("../links");
        counts.insert("BPF links".to_owned(), count_directory_entries(&links)?);
        Ok(Self(counts))
    }

    /// Fails if there are more objects of any kind than in `baseline`.
    pub fn check_no_growth(&self, baseline: &Self) -> Result<()> {
        let grown = self.0.iter().filter_map(|(kind, count)| {
            let before = baseline.0.get(kind).copied().unwrap_or(0);
            (*count > before).then(|| format!("{kind} grew from {before} to {count}"))
        });
        let grown: Vec<String> = grown.collect();
        ensure!(grown.is_empty(), "{}", grown.join(", "));
        Ok(())
    }
}

/// Counts the entries of every pinned map that can grow. `drops` is left out: it has one counter per drop reason.
fn count_map_entries(node: &Node) -> Result<BTreeMap<String, usize>> {
    let (mut names, mut batch) = (Vec::new(), String::new());
    for pin in fs::read_dir(node.map_path(""))? {
        let pin = pin?;
        let can_grow = matches!(
            MapInfo::from_pin(pin.path())?.map_type()?,
            MapType::Hash | MapType::PerCpuHash | MapType::LpmTrie
        );
        if can_grow && pin.file_name() != map::DROPS {
            names.push(format!("entries of map {}", pin.file_name().display()));
            batch += &format!("map dump pinned {}\n", pin.path().display());
        }
    }
    let mut bpftool = Command::new("bpftool");
    let output = command::capture_with_input(bpftool.args(["-j", "batch", "file", "-"]), &batch)?;
    let dumps: Vec<Value> = serde_json::from_str(&output).context("parse bpftool's output")?;
    ensure!(dumps.len() == names.len(), "bpftool printed {output}");
    let count = |(name, dump): (String, &Value)| {
        let entries = dump["output"].as_array();
        let entries = entries.with_context(|| format!("bpftool printed {dump}"))?;
        Ok((name, entries.len()))
    };
    names.into_iter().zip(&dumps).map(count).collect()
}

fn count_directory_entries(path: &Path) -> Result<usize> {
    let entries = fs::read_dir(path).with_context(|| format!("list {}", path.display()))?;
    Ok(entries.count())
}

impl Agent {
    /// Returns the number of file descriptors that the agent has open.
    ///
    /// An idle agent also keeps each watched BPF map and its `fdinfo` file open. The count omits one
    /// set of these, so that it does not depend on whether the agent is idle.
    pub fn open_fd_count(&self) -> Result<usize> {
        let process = format!("/proc/{}", self.pid()?);
        let entries = fs::read_dir(format!("{process}/fd")).context("list the descriptors")?;
        let targets = Vec::from_iter(entries.filter_map(|it| fs::read_link(it.ok()?.path()).ok()));
        let watched_map = |target: &PathBuf| {
            let is_info = target.parent()?.ends_with("fdinfo");
            let number = target.file_name().filter(|_| is_info)?.to_str()?;
            let info = fs::read_to_string(format!("{process}/fdinfo/{number}")).ok()?;
            let id = info.lines().find_map(|it| it.strip_prefix("map_id:"))?;
            Some(id.to_owned())
        };
        let watched = BTreeSet::from_iter(targets.iter().filter_map(watched_map));
        Ok(targets.len().saturating_sub(2 * watched.len()))
    }
}
