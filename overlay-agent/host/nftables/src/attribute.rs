//! Reads and writes netlink attributes. nftables stores numbers in network byte order.

const HEADER_LEN: usize = 4;
/// `NLA_F_NESTED`.
const NESTED: u16 = 0x8000;
/// `NLA_TYPE_MASK`.
const TYPE_MASK: u16 = 0x3fff;
/// `NFTA_LIST_ELEM`, the type of each entry of a list.
pub(super) const LIST_ENTRY: u16 = 1;
/// `NFTA_DATA_VALUE`.
const DATA_VALUE: u16 = 1;

/// A sequence of encoded attributes.
#[derive(Debug, Clone, Copy, Default)]
pub struct Attributes<'a>(pub(super) &'a [u8]);

impl<'a> Attributes<'a> {
    /// Returns the type and value of each attribute, up to the first malformed one.
    pub(super) fn iter(self) -> impl Iterator<Item = (u16, &'a [u8])> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let &[a, b, c, d] = rest.first_chunk::<HEADER_LEN>()?;
            let len = usize::from(u16::from_ne_bytes([a, b]));
            let value = rest.get(HEADER_LEN..len)?;
            rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
            Some((u16::from_ne_bytes([c, d]) & TYPE_MASK, value))
        })
    }

    pub(super) fn bytes(self, kind: u16) -> Option<&'a [u8]> {
        let mut all = self.iter();
        all.find_map(|(found, value)| (found == kind).then_some(value))
    }

    pub(super) fn nested(self, kind: u16) -> Option<Self> {
        self.bytes(kind).map(Self)
    }

    /// Returns the entries of a list. A missing list has none.
    pub(super) fn list(self, kind: u16) -> impl Iterator<Item = Self> {
        let entries = self.nested(kind).unwrap_or_default().iter();
        entries.map(|(_, entry)| Self(entry))
    }

    pub(super) fn u32(self, kind: u16) -> Option<u32> {
        Some(u32::from_be_bytes(self.bytes(kind)?.try_into().ok()?))
    }

    pub(super) fn u64(self, kind: u16) -> Option<u64> {
        Some(u64::from_be_bytes(self.bytes(kind)?.try_into().ok()?))
    }

    pub(super) fn string(self, kind: u16) -> Option<String> {
        self.bytes(kind).map(string)
    }

    /// Returns the bytes of a `struct nft_data`, or `None` if it holds a verdict.
    pub(super) fn data(self, kind: u16) -> Option<Vec<u8>> {
        Some(self.nested(kind)?.bytes(DATA_VALUE)?.to_vec())
    }
}

/// Decodes the text before the first NUL.
pub(super) fn string(bytes: &[u8]) -> String {
    let text = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
    String::from_utf8_lossy(text).into_owned()
}

/// Appends attributes to a message.
#[derive(Debug)]
pub(super) struct Writer<'a>(pub(super) &'a mut Vec<u8>);

impl Writer<'_> {
    pub(super) fn bytes(&mut self, kind: u16, value: &[u8]) -> &mut Self {
        self.append(kind, |writer| writer.0.extend_from_slice(value))
    }

    pub(super) fn nested(&mut self, kind: u16, write: impl FnOnce(&mut Self)) -> &mut Self {
        self.append(kind | NESTED, write)
    }

    pub(super) fn u32(&mut self, kind: u16, value: u32) -> &mut Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(super) fn optional_u32(&mut self, kind: u16, value: Option<u32>) -> &mut Self {
        match value {
            Some(value) => self.u32(kind, value),
            None => self,
        }
    }

    pub(super) fn u64(&mut self, kind: u16, value: u64) -> &mut Self {
        self.bytes(kind, &value.to_be_bytes())
    }

    pub(super) fn string(&mut self, kind: u16, text: &str) -> &mut Self {
        self.bytes(kind, &[text.as_bytes(), &[0]].concat())
    }

    pub(super) fn data(&mut self, kind: u16, value: &[u8]) -> &mut Self {
        self.nested(kind, |data| {
            data.bytes(DATA_VALUE, value);
        })
    }

    /// # Panics
    ///
    /// Panics if the attribute exceeds 64 KiB. Only a list of set elements can grow that large, and
    /// [`Batch`](super::Batch) splits such lists.
    fn append(&mut self, kind: u16, write: impl FnOnce(&mut Self)) -> &mut Self {
        let start = self.0.len();
        self.0.extend([0, 0]);
        self.0.extend(kind.to_ne_bytes());
        write(self);
        let len = u16::try_from(self.0.len() - start).expect("a netlink attribute fits 64 KiB");
        self.0[start..start + 2].copy_from_slice(&len.to_ne_bytes());
        let padded = self.0.len().next_multiple_of(4);
        self.0.resize(padded, 0);
        self
    }
}
