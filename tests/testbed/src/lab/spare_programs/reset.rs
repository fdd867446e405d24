//! Returns pinned BPF maps to the state of new ones.

use std::{
    fs, io,
    os::fd::{AsFd as _, AsRawFd as _},
    path::Path,
};

use anyhow::{Result, anyhow, bail};
use aya::maps::{Map, MapData, MapType, RingBuf};

const BPF_MAP_DELETE_ELEM: libc::c_int = 3;
const BPF_MAP_GET_NEXT_KEY: libc::c_int = 4;
const BPF_MAP_UPDATE_BATCH: libc::c_int = 26;
/// The number of array entries per system call.
const BATCH_LEN: u32 = 4096;

/// Empties every map that is pinned in `directory`.
pub fn empty_maps(directory: &Path) -> Result<()> {
    let cpus = aya::util::nr_cpus().map_err(|(file, error)| anyhow!("read {file}: {error}"))?;
    let cpus = cpus.get() as usize;
    for entry in fs::read_dir(directory)? {
        let data = MapData::from_pin(entry?.path())?;
        let info = data.info()?;
        let value_len = info.value_size() as usize;
        let map = RawMap {
            fd: data.fd().as_fd().as_raw_fd().unsigned_abs(),
            key_len: info.key_size() as usize,
            capacity: info.max_entries(),
        };
        match info.map_type()? {
            MapType::Array => map.zero(value_len)?,
            MapType::PerCpuArray => map.zero(value_len.next_multiple_of(8) * cpus)?,
            MapType::Hash | MapType::PerCpuHash | MapType::LruHash | MapType::LpmTrie => {
                map.delete_all()?;
            }
            MapType::CpuMap => {
                (0..map.capacity).try_for_each(|it| map.delete(&it.to_ne_bytes()))?
            }
            MapType::RingBuf => {
                let mut ring = RingBuf::try_from(Map::RingBuf(data))?;
                while ring.next().is_some() {}
            }
            other => bail!("cannot empty a map of the type {other:?}"),
        }
    }
    Ok(())
}

/// A map whose descriptor the caller keeps open. aya needs a type for each key and value.
struct RawMap {
    fd: u32,
    key_len: usize,
    capacity: u32,
}

/// The attributes of a command for one entry, from `union bpf_attr`.
#[repr(C)]
#[derive(Default)]
struct Element {
    map_fd: u32,
    padding: u32,
    key: u64,
    next_key: u64,
}

/// The attributes of a batch command, from `union bpf_attr`.
#[repr(C)]
#[derive(Default)]
struct Batch {
    cursors: [u64; 2],
    keys: u64,
    values: u64,
    count: u32,
    map_fd: u32,
}

impl RawMap {
    /// `value_len` must be the size of one array entry for all CPUs.
    fn zero(&self, value_len: usize) -> io::Result<()> {
        let zeros = vec![0_u8; value_len * self.capacity.min(BATCH_LEN) as usize];
        let keys = Vec::from_iter(0..self.capacity);
        for keys in keys.chunks(BATCH_LEN as usize) {
            let mut batch = Batch {
                keys: keys.as_ptr() as u64,
                values: zeros.as_ptr() as u64,
                count: keys.len() as u32,
                map_fd: self.fd,
                ..Batch::default()
            };
            // SAFETY: an array's keys have four bytes, and `zeros` has a value for each key.
            unsafe { bpf(BPF_MAP_UPDATE_BATCH, &mut batch) }?;
        }
        Ok(())
    }

    fn delete_all(&self) -> io::Result<()> {
        let mut key = vec![0_u8; self.key_len];
        for _ in 0..=self.capacity {
            let mut first = Element {
                map_fd: self.fd,
                next_key: key.as_mut_ptr() as u64,
                ..Element::default()
            };
            // SAFETY: `key` has the map's key size.
            match unsafe { bpf(BPF_MAP_GET_NEXT_KEY, &mut first) } {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                found => found.and_then(|()| self.delete(&key))?,
            }
        }
        Err(io::Error::other("the map keeps getting new entries"))
    }

    fn delete(&self, key: &[u8]) -> io::Result<()> {
        assert_eq!(key.len(), self.key_len);
        let mut element = Element {
            map_fd: self.fd,
            key: key.as_ptr() as u64,
            ..Element::default()
        };
        // SAFETY: `key` has the map's key size.
        unsafe { bpf(BPF_MAP_DELETE_ELEM, &mut element) }
    }
}

/// # Safety
///
/// Every pointer in `attributes` must be valid for the accesses of `command`.
unsafe fn bpf<A>(command: libc::c_int, attributes: &mut A) -> io::Result<()> {
    let pointer = std::ptr::from_mut(attributes);
    // SAFETY: `attributes` is valid for its size, and the caller vouches for the pointers in it.
    match unsafe { libc::syscall(libc::SYS_bpf, command, pointer, size_of::<A>()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
