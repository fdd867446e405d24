//! The compact list in which an endpoint's IP addresses are kept.

use std::{cmp::Ordering, fmt, net::IpAddr, ops::Deref, slice};

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smallvec::SmallVec;

/// A list that is being built. It has room for one address of each IP family.
type Buffer = SmallVec<IpAddr, 2>;

/// The IP addresses of an endpoint. They are compared and serialized like a slice.
///
/// The usual case of a single address needs no heap allocation. Several tables hold this type for
/// every endpoint of the cluster, so it does not spend any bytes on a capacity.
#[derive(Clone)]
pub struct Addresses(Storage);

#[derive(Clone)]
enum Storage {
    Inline(IpAddr),
    Heap(Box<[IpAddr]>),
}

impl Addresses {
    pub fn as_slice(&self) -> &[IpAddr] {
        match &self.0 {
            Storage::Inline(address) => slice::from_ref(address),
            Storage::Heap(addresses) => addresses,
        }
    }
}

impl Deref for Addresses {
    type Target = [IpAddr];

    fn deref(&self) -> &[IpAddr] {
        self.as_slice()
    }
}

impl Default for Addresses {
    fn default() -> Self {
        Self(Storage::Heap(Box::default()))
    }
}

impl From<[IpAddr; 1]> for Addresses {
    fn from([address]: [IpAddr; 1]) -> Self {
        Self(Storage::Inline(address))
    }
}

impl From<&[IpAddr]> for Addresses {
    fn from(addresses: &[IpAddr]) -> Self {
        match addresses {
            [address] => Self(Storage::Inline(*address)),
            _ => Self(Storage::Heap(addresses.into())),
        }
    }
}

impl FromIterator<IpAddr> for Addresses {
    fn from_iter<I: IntoIterator<Item = IpAddr>>(addresses: I) -> Self {
        Self::from(Buffer::from_iter(addresses).as_slice())
    }
}

impl<'a> IntoIterator for &'a Addresses {
    type Item = &'a IpAddr;
    type IntoIter = slice::Iter<'a, IpAddr>;

    fn into_iter(self) -> Self::IntoIter {
        self.as_slice().iter()
    }
}

impl PartialEq for Addresses {
    fn eq(&self, other: &Self) -> bool {
        self.as_slice() == other.as_slice()
    }
}

impl Eq for Addresses {}

impl PartialOrd for Addresses {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Addresses {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_slice().cmp(other.as_slice())
    }
}

impl fmt::Debug for Addresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_slice(), f)
    }
}

impl Serialize for Addresses {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.as_slice().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Addresses {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self::from(Buffer::deserialize(deserializer)?.as_slice()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    #[test]
    fn addresses_take_24_bytes() {
        assert_eq!(size_of::<Addresses>(), 24);
    }

    proptest! {
        #[test]
        fn addresses_are_ordered_and_encoded_like_a_vector(
            first in vec(any::<IpAddr>(), 0..4),
            second in vec(any::<IpAddr>(), 0..4),
        ) {
            let addresses: Addresses = first.iter().copied().collect();
            prop_assert_eq!(addresses.as_slice(), first.as_slice());
            let other = Addresses::from(second.as_slice());
            prop_assert_eq!(addresses.cmp(&other), first.cmp(&second));
            let bytes = postcard::to_vec(&addresses).unwrap();
            prop_assert_eq!(&bytes, &postcard::to_vec(&first).unwrap());
            prop_assert_eq!(postcard::from_bytes::<Addresses>(&bytes).unwrap(), addresses);
        }
    }
}
