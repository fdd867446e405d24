//! The file with this manager's store keys, encrypted with its data key.
//!
//! The first key is the last one that the manager saw in use. A second key is one that it was about
//! to introduce, which must survive a crash.

use std::path::{Path, PathBuf};

use overlay_cluster::{log::wire, replicated::store::key::StoreKey};
use overlay_storage::{atomic_file, private_file};

use super::Fault;
use crate::{
    ManagerSetup,
    store::seal::{Seal, ValueName},
};

const VERSION: u8 = 1;
const MAX_LEN: usize = 4096;

/// Returns the path of the file, which is beside the Raft store `store`.
pub fn path(store: &Path) -> PathBuf {
    store.with_file_name("etcd.key")
}

/// Returns no keys if the file is missing or damaged, because another manager can supply them.
pub fn read(setup: &ManagerSetup) -> Vec<StoreKey> {
    let keys = || {
        let sealed = private_file::read(&path(&setup.store)).ok()??;
        let plain = setup.seal.open(ValueName::StoreKeys, &sealed).ok()?;
        wire::decode("store keys", VERSION, MAX_LEN, &plain).ok()
    };
    keys().unwrap_or_default()
}

pub fn write(setup: &ManagerSetup, keys: &[StoreKey]) -> Result<(), Fault> {
    write_to(&path(&setup.store), &*setup.seal, keys)
}

pub fn write_to(path: &Path, seal: &dyn Seal, keys: &[StoreKey]) -> Result<(), Fault> {
    let sealed = seal.seal(ValueName::StoreKeys, &wire::encode(VERSION, &keys));
    let sealed = sealed.map_err(|error| Fault::Local(error.to_string()))?;
    atomic_file::replace(path, &sealed).map_err(|error| Fault::Local(error.to_string()))
}
