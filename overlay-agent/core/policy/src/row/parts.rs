//! Stores a policy that is too large for one row in several rows of kind `policy_part`.
//!
//! The parts hold the [packed](super::packed) policy. The policy's own row has their number and
//! their digest instead of a `spec`. A node therefore cannot decode the policy if a part is missing
//! or belongs to another version, or if the node runs release 0.5.
//!
//! A part has the subject of the policy's row. Its name is `OWNER/INDEX`, where `OWNER` is a hash of
//! that row's name. Neither the name nor the value of a part depends on the subject.

use std::collections::{BTreeMap, BTreeSet};

use data_encoding::{BASE64, HEXLOWER};
use overlay_cluster::{
    replicated::{row_error::RowWriteError, state::ClusterState},
    rows::{
        ManagerRowValue as _, RowFields, RowKey, RowSubject, RowValue,
        log::{Row, RowWrite, Rows},
    },
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{EncodedPolicy, PolicyAction, PolicyRow, PolicyWrite, packed};
use crate::NetworkPolicy;

/// The first release that reads parts.
const MIN_RELEASE: (u32, u32) = (0, 6);
/// The number of bytes of the packed policy in one part. Their Base64 text fits in a row.
const PART_LEN: usize = 3000;
/// Maximum number of parts of a policy. All of them and the policy's row fit in one Raft command, so
/// a policy changes atomically.
const MAX_PARTS: usize = 60;
/// Maximum size of a packed policy, in bytes.
pub(super) const MAX_PACKED_LEN: usize = MAX_PARTS * PART_LEN;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct PartRow {
    /// A piece of the packed policy, in Base64.
    data: String,
}

impl RowValue for PartRow {
    const KIND: &'static str = "policy_part";
}

/// The reference from a policy's row to its parts.
#[derive(Serialize, Deserialize)]
pub(super) struct PartList {
    count: usize,
    /// The digest of the packed policy, in hexadecimal.
    sha256: String,
}

/// Returns the start of the names of a policy's parts, without the slash.
fn owner_name(policy: &RowKey) -> String {
    HEXLOWER.encode(&Sha256::digest(policy.name.as_bytes())[..16])
}

/// Returns the subject and the [`owner_name`] of a part, or `None` for any other row.
fn owner_of(key: &RowKey) -> Option<(RowSubject, &str)> {
    let (owner, _) = key.name.split_once('/')?;
    (key.kind == PartRow::KIND).then_some((key.of, owner))
}

pub(super) fn part_key(policy: &RowKey, index: usize) -> RowKey {
    RowKey::new::<PartRow>(policy.of, &format!("{}/{index}", owner_name(policy)))
}

/// Returns the reference to the parts of a packed policy, and their values.
pub(super) fn split(packed: &[u8]) -> (PartList, Vec<RowFields>) {
    let part = |piece: &[u8]| {
        let data = BASE64.encode(piece);
        RowFields::from_value(&PartRow { data })
    };
    let parts = Vec::from_iter(packed.chunks(PART_LEN).map(part));
    let (count, sha256) = (parts.len(), HEXLOWER.encode(&Sha256::digest(packed)));
    (PartList { count, sha256 }, parts)
}

impl PartList {
    /// Returns `None` unless `rows` has all of the listed parts of the policy whose row is `policy`.
    pub(super) fn assemble(&self, policy: &RowKey, rows: &Rows) -> Option<NetworkPolicy> {
        let mut bytes = Vec::new();
        for index in 0..self.count {
            let part: PartRow = rows.get(&part_key(policy, index))?.fields.read();
            bytes.extend(BASE64.decode(part.data.as_bytes()).ok()?);
        }
        let is_intact = HEXLOWER.encode(&Sha256::digest(&bytes)) == self.sha256;
        packed::decode(is_intact.then_some(bytes.as_slice())?)
    }
}

/// Returns the keys of the policies whose own row or one of whose parts is in `changed`.
pub(super) fn affected_policies<'a>(changed: &[&'a RowKey], rows: &'a Rows) -> Vec<&'a RowKey> {
    let is_policy = |key: &&RowKey| key.kind == PolicyRow::KIND;
    let owner = |policy: &RowKey| (policy.of, owner_name(policy));
    let mut policies = Vec::from_iter(changed.iter().copied().filter(is_policy));
    let parts = changed.iter().copied().filter_map(owner_of);
    let mut owners = BTreeSet::from_iter(parts.map(|(of, name)| (of, name.to_owned())));
    if !owners.is_empty() {
        for &policy in &policies {
            owners.remove(&owner(policy));
        }
    }
    // Managers change a part only together with its policy's row, so this search is rare.
    if !owners.is_empty() {
        let all = rows.keys().filter(is_policy);
        policies.extend(all.filter(|&it| owners.contains(&owner(it))));
    }
    policies
}

impl PolicyWrite<'_> {
    /// Replaces or removes a policy's row and all of its parts. If any of these rows changes, the
    /// write has all of them, so that the leader can validate the policy from the write alone.
    pub(super) fn replace(&mut self, key: &RowKey, policy: Option<EncodedPolicy>) -> PolicyAction {
        let (rows, owner) = (self.rows, owner_name(key));
        // The parts are found by name, because the row that lists them may be damaged.
        let stored = rows.range(part_key(key, 0)..).map(|(it, _)| it);
        let stored = stored.take_while(|it| owner_of(it) == Some((key.of, owner.as_str())));
        let mut desired: BTreeMap<RowKey, Option<RowFields>> =
            stored.chain([key]).map(|it| (it.clone(), None)).collect();
        let action = match (rows.contains_key(key), policy.is_some()) {
            (_, false) => PolicyAction::Removed,
            (false, true) => PolicyAction::Created,
            (true, true) => PolicyAction::Configured,
        };
        if let Some(EncodedPolicy { row, parts }) = policy {
            desired.insert(key.clone(), Some(row));
            for (index, part) in parts.into_iter().enumerate() {
                desired.insert(part_key(key, index), Some(part));
            }
        }
        let mut pairs = desired.iter();
        if pairs.all(|(key, new)| rows.get(key).map(|it| &it.fields) == new.as_ref()) {
            return PolicyAction::Unchanged;
        }
        for (key, fields) in desired {
            let version = rows.get(&key).map_or(0, |row| row.version);
            self.write.expected_versions.insert(key.clone(), version);
            let row = fields.map(|fields| (PolicyRow::READERS, fields));
            self.write.rows.insert(key, row);
        }
        action
    }

    /// Returns the size of the values that have been collected, in bytes.
    pub fn values_len(&self) -> usize {
        let values = self.write.rows.values().flatten();
        values.map(|(_, fields)| fields.len()).sum()
    }
}

/// Returns the parts that `write` stores. Fails if a member could not read them.
pub(super) fn check_write(log: &ClusterState, write: &RowWrite) -> Result<Rows, RowWriteError> {
    let mut parts = Rows::new();
    for (key, row) in write.rows.iter().filter(|it| it.0.kind == PartRow::KIND) {
        let Some((readers, fields)) = row.clone() else {
            continue;
        };
        if readers != PolicyRow::READERS {
            return Err(RowWriteError::Malformed(Box::new(key.clone())));
        }
        let row = Row {
            version: 0,
            readers,
            fields,
        };
        parts.insert(key.clone(), row);
    }
    if !parts.is_empty() {
        log.check_min_release(MIN_RELEASE)?;
    }
    Ok(parts)
}
