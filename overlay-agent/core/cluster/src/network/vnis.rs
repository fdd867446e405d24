//! VNI allocation. The VNI of a removed network is not reused while a node or an in-flight packet
//! may still refer to that network.

use std::collections::{BTreeMap, BTreeSet};

use overlay_ebpf::abi::Vni;
use overlay_primitives::diagnostic::REMEDY;
use serde::{Deserialize, Serialize};

use crate::names::NetworkName;

/// Why a VNI cannot be assigned to a network.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum VniError {
    /// Another network already has this VNI.
    #[error(
        "VNI {vni} belongs to network {holder}{REMEDY}choose another VNI, or omit it to have one \
         allocated"
    )]
    Taken { vni: Vni, holder: NetworkName },
    /// The VNI belonged to a removed network in which nodes may still hold addresses.
    #[error(
        "VNI {vni} belonged to a removed network, and nodes may still use it until key epoch \
         {epoch} is retired{REMEDY}choose another VNI, or run `overlay keys rotate --wait` first"
    )]
    Closing { vni: Vni, epoch: u32 },
    /// All VNIs of the range are in use.
    #[error(
        "all VNIs from {first} to {last} are in use{REMEDY}remove networks, or widen the range"
    )]
    Exhausted { first: Vni, last: Vni },
    /// The limit on explicitly requested VNIs has been reached.
    #[error(
        "the cluster has reached the limit of {limit} explicitly chosen VNIs{REMEDY}omit the VNI \
         to have one allocated"
    )]
    TooManyNamed { limit: usize },
}

/// Tracks which VNIs have been assigned. The caller supplies which of them existing networks are
/// using.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VniAllocator {
    /// The next VNI to assign. All lower ones have been assigned in this pass through the range.
    next: u32,
    /// Explicitly requested VNIs that are at or above `next`. Automatic allocation skips them.
    named: BTreeSet<Vni>,
    /// The VNIs of removed networks that had leased blocks, each with the key epoch whose
    /// retirement frees it.
    closing: BTreeMap<Vni, u32>,
}

impl Default for VniAllocator {
    fn default() -> Self {
        Self {
            next: Vni::MIN,
            named: BTreeSet::new(),
            closing: BTreeMap::new(),
        }
    }
}

impl VniAllocator {
    /// Maximum number of explicitly requested VNIs that the allocator tracks.
    pub const MAX_EXPLICIT: usize = 65_536;

    /// The number of VNIs to skip after a backup is restored, because networks created since the
    /// backup may have used them.
    pub const RESTORE_GAP: u32 = 4096;

    /// Allocates a VNI in `first..=last` that is not in use. A previously assigned VNI is reused
    /// only after the end of the range has been reached.
    pub fn allocate(
        &mut self,
        (first, last): (Vni, Vni),
        in_use: impl Fn(Vni) -> bool,
    ) -> Result<Vni, VniError> {
        let free = |vni: &Vni| !in_use(*vni) && !self.closing.contains_key(vni);
        let from = |start: u32| {
            (start.max(first.get())..=last.get())
                .filter_map(|vni| Vni::new(vni).ok())
                .filter(free)
        };
        let fresh = from(self.next).find(|vni| !self.named.contains(vni));
        let reused = || from(first.get()).next();
        let Some(vni) = fresh.or_else(reused) else {
            return Err(VniError::Exhausted { first, last });
        };
        if fresh.is_none() {
            self.named.clear();
        }
        self.next = vni.get() + 1;
        self.named = self.named.split_off(&vni);
        self.named.remove(&vni);
        Ok(vni)
    }

    /// Assigns an explicitly requested VNI. `holder` is the network that currently has this VNI, if
    /// any.
    pub fn allocate_specific(
        &mut self,
        vni: Vni,
        holder: Option<&NetworkName>,
    ) -> Result<(), VniError> {
        if let Some(holder) = holder {
            let holder = holder.clone();
            return Err(VniError::Taken { vni, holder });
        }
        if let Some(&epoch) = self.closing.get(&vni) {
            return Err(VniError::Closing { vni, epoch });
        }
        if vni.get() >= self.next {
            if self.named.len() >= Self::MAX_EXPLICIT {
                let limit = Self::MAX_EXPLICIT;
                return Err(VniError::TooManyNamed { limit });
            }
            self.named.insert(vni);
        }
        Ok(())
    }

    /// Prevents the VNI of a removed network from being reused until `epoch` has retired.
    pub fn close(&mut self, vni: Vni, epoch: u32) {
        self.closing.insert(vni, epoch);
    }

    /// Frees the VNIs whose epoch has retired. `oldest` is the oldest epoch that is still live.
    pub fn free_retired(&mut self, oldest: u32) {
        self.closing.retain(|_, epoch| *epoch >= oldest);
    }

    pub fn skip_after_restore(&mut self) {
        self.next = self.next.saturating_add(Self::RESTORE_GAP);
        self.named.retain(|vni| vni.get() >= self.next);
    }

    pub fn closing(&self) -> impl Iterator<Item = Vni> {
        self.closing.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vni(vni: u32) -> Vni {
        Vni::new(vni).expect("a VNI")
    }

    fn range() -> (Vni, Vni) {
        (vni(5000), vni(5003))
    }

    #[test]
    fn vni_is_not_reused_until_range_is_exhausted() {
        let mut vnis = VniAllocator::default();
        let mut allocate = |in_use: &[u32]| {
            vnis.allocate(range(), |vni| in_use.contains(&vni.get()))
                .map(Vni::get)
        };
        assert_eq!(
            [allocate(&[]), allocate(&[]), allocate(&[])],
            [Ok(5000), Ok(5001), Ok(5002)]
        );
        assert_eq!(allocate(&[5000]), Ok(5003));
        assert_eq!(allocate(&[5000]), Ok(5001), "a second round");
        let all = [5000, 5001, 5002, 5003];
        assert!(matches!(allocate(&all), Err(VniError::Exhausted { .. })));
    }

    #[test]
    fn explicitly_requested_vni_is_skipped_by_allocation() {
        let mut vnis = VniAllocator::default();
        vnis.allocate_specific(vni(5001), None).expect("free");
        assert_eq!(vnis.allocate(range(), |_| false), Ok(vni(5000)));
        assert_eq!(vnis.allocate(range(), |_| false), Ok(vni(5002)));
        let holder = NetworkName::new("web").expect("a name");
        assert!(vnis.allocate_specific(vni(5002), Some(&holder)).is_err());
    }

    #[test]
    fn vni_of_removed_network_is_freed_when_key_epoch_retires() {
        let mut vnis = VniAllocator::default();
        vnis.close(vni(5000), 7);
        assert!(matches!(
            vnis.allocate_specific(vni(5000), None),
            Err(VniError::Closing { .. })
        ));
        assert_eq!(vnis.allocate(range(), |_| false), Ok(vni(5001)));
        vnis.free_retired(7);
        assert!(vnis.allocate_specific(vni(5000), None).is_err());
        vnis.free_retired(8);
        vnis.allocate_specific(vni(5000), None).expect("free");
    }
}
