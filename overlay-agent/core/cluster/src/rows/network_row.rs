//! Named objects that belong to a network, such as services. Each is one row whose subject is the
//! network.

use compact_str::CompactString;
use overlay_ebpf::abi::Vni;

use super::{
    ManagerRowValue, RowFields, RowKey, RowSubject,
    log::{RowWrite, Rows},
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkRow<A> {
    pub network: Vni,
    /// The object's name, in lower case.
    pub name: String,
    pub attributes: A,
}

impl<A: ManagerRowValue> NetworkRow<A> {
    pub fn key(network: Vni, name: &str) -> RowKey {
        RowKey::new::<A>(RowSubject::Network(network), name)
    }

    /// Returns the network and the name, which together identify the object.
    pub fn id(&self) -> (Vni, CompactString) {
        (self.network, self.name.as_str().into())
    }

    /// Returns the [`Self::id`] of a row's object, or `None` if the row is of another kind.
    pub fn id_of_row(key: &RowKey) -> Option<(Vni, CompactString)> {
        match key.of {
            RowSubject::Network(network) if key.kind == A::KIND => {
                Some((network, key.name.clone()))
            }
            _ => None,
        }
    }

    /// Decodes a row. Returns `None` if the row is of another kind.
    pub fn from_row(key: &RowKey, fields: &RowFields) -> Option<Self> {
        match key.of {
            RowSubject::Network(network) if key.kind == A::KIND => Some(Self {
                network,
                name: key.name.to_string(),
                attributes: fields.read(),
            }),
            _ => None,
        }
    }

    pub fn by_name(rows: &Rows, network: Vni, name: &str) -> Option<Self> {
        let key = &Self::key(network, name);
        let row = rows.get(key)?;
        Self::from_row(key, &row.fields)
    }

    /// Iterates over the objects of one network, sorted by name.
    pub fn in_network(rows: &Rows, network: Vni) -> impl Iterator<Item = Self> {
        let rows = rows.range(Self::key(network, "")..);
        let rows = rows.take_while(move |(key, _)| key.of == RowSubject::Network(network));
        rows.map_while(|(key, row)| Self::from_row(key, &row.fields))
    }

    pub fn to_row_write(&self, rows: &Rows) -> RowWrite {
        let network = RowSubject::Network(self.network);
        RowWrite::set(rows, network, &self.name, &self.attributes)
    }

    pub fn to_row_removal(&self, rows: &Rows) -> RowWrite {
        let mut write = self.to_row_write(rows);
        write.rows.values_mut().for_each(|row| *row = None);
        write
    }
}
