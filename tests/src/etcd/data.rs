//! Reads, changes and maintains the data in etcd, as its operator would.

use std::{collections::BTreeMap, fs, process::Command};

use anyhow::{Context as _, Result, bail};
use data_encoding::BASE64;
use serde_json::Value;

use super::{CLIENT_NAME, Credentials, Etcd, QUOTA_BYTES};
use crate::{cluster::COMMAND_TIMEOUT, lab::command};

/// The prefix of the keys with which [`Etcd::fill`] uses up the quota.
const BALLAST_PREFIX: &str = "/ballast/";
const BALLAST_BYTES: usize = 1_000_000;

impl Etcd {
    /// Returns the keys that start with `prefix`, and their values.
    pub fn dump(&self, prefix: &str) -> Result<BTreeMap<String, Vec<u8>>> {
        let response: Value = serde_json::from_str(&self.etcdctl(&["get", "--prefix", prefix])?)?;
        // etcdctl omits empty values.
        let decode = |field: &Value| BASE64.decode(field.as_str().unwrap_or_default().as_bytes());
        let mut all = BTreeMap::new();
        for pair in response["kvs"].as_array().into_iter().flatten() {
            let key = String::from_utf8(decode(&pair["key"])?)?;
            all.insert(key, decode(&pair["value"])?);
        }
        Ok(all)
    }

    pub fn get(&self, key: &str) -> Result<Vec<u8>> {
        let value = self.dump(key)?.remove(key);
        value.with_context(|| format!("etcd has no key {key}"))
    }

    pub fn put(&self, key: &str, value: &[u8]) -> Result<()> {
        // etcdctl accepts a binary value only on standard input.
        let file = self.directory.join("value");
        fs::write(&file, value)?;
        let etcdctl = self.client_command(&self.urls());
        let mut shell = Command::new("sh");
        shell.args(["-c", "exec \"$@\" < \"$0\""]).arg(&file);
        shell.arg(etcdctl.get_program()).args(etcdctl.get_args());
        command::capture(shell.args(["put", key]), COMMAND_TIMEOUT).map(drop)
    }

    /// Deletes the keys that start with `prefix`.
    pub fn delete(&self, prefix: &str) -> Result<()> {
        self.etcdctl(&["del", "--prefix", prefix]).map(drop)
    }

    /// Returns the revision of the database, which every write increments.
    pub fn revision(&self) -> Result<u64> {
        let response: Value = serde_json::from_str(&self.etcdctl(&["get", "/"])?)?;
        let revision = response["header"]["revision"].as_u64();
        revision.with_context(|| format!("there is no revision in {response}"))
    }

    /// Discards the history before the current revision.
    pub fn compact(&self) -> Result<()> {
        let revision = self.revision()?.to_string();
        self.etcdctl(&["compact", "--physical", &revision])
            .map(drop)
    }

    /// Ends the lease that `key` is attached to, which deletes the key.
    pub fn revoke_lease(&self, key: &str) -> Result<()> {
        let response: Value = serde_json::from_str(&self.etcdctl(&["get", key])?)?;
        let lease = response["kvs"][0]["lease"].as_i64();
        let lease = lease.with_context(|| format!("{key} has no lease: {response}"))?;
        self.etcdctl(&["lease", "revoke", &format!("{lease:x}")])
            .map(drop)
    }

    /// Makes etcd restrict the users of [`Self::add_user`] to their roles.
    pub fn enable_authentication(&self) -> Result<()> {
        self.etcdctl(&["user", "add", CLIENT_NAME, "--no-password"])?;
        self.etcdctl(&["auth", "enable"]).map(drop)
    }

    /// Creates a user with the commands in the manual. `access` is `read` or `readwrite`.
    pub fn add_user(&self, name: &str, access: &str, prefix: &str) -> Result<Credentials> {
        let keys = format!("{prefix}/.");
        self.etcdctl(&["role", "add", name])?;
        self.etcdctl(&[
            "role",
            "grant-permission",
            name,
            "--prefix=true",
            access,
            &keys,
        ])?;
        self.etcdctl(&["user", "add", name, "--no-password"])?;
        self.etcdctl(&["user", "grant-role", name, name])?;
        self.authority.issue(name)
    }

    /// Writes unrelated keys until etcd raises its `NOSPACE` alarm and rejects all writes.
    pub fn fill(&self) -> Result<()> {
        let ballast = vec![0; BALLAST_BYTES];
        for number in 0..2 * QUOTA_BYTES / BALLAST_BYTES {
            match self.put(&format!("{BALLAST_PREFIX}{number}"), &ballast) {
                Err(error) if error.to_string().contains("space exceeded") => return Ok(()),
                result => result?,
            }
        }
        bail!("etcd accepted twice its quota")
    }

    /// Frees the space that [`Self::fill`] used, and disarms the alarm.
    pub fn free_and_disarm(&self) -> Result<()> {
        self.delete(BALLAST_PREFIX)?;
        self.compact()?;
        self.etcdctl(&["defrag"])?;
        self.etcdctl(&["alarm", "disarm"]).map(drop)
    }
}
