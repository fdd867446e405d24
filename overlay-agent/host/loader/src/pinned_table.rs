//! Opens a pinned hash map as a typed [`Table`].

use overlay_dataplane::desired::MapSizes;

use super::{error::BpfError, map_spec, pin_root::PinRoot, table::Table};

macro_rules! table {
    ($key:ty => $value:ty) => {
        $crate::table::Table<$key, $value, { size_of::<$key>() }, { size_of::<$value>() }>
    };
}

pub(super) use table;

pub(super) fn open_table<K, V, const KS: usize, const VS: usize>(
    pins: &PinRoot,
    name: &'static str,
) -> Result<Table<K, V, KS, VS>, BpfError>
where
    K: bytemuck::NoUninit + bytemuck::CheckedBitPattern + Ord,
    V: bytemuck::NoUninit + bytemuck::CheckedBitPattern,
{
    let setting = map_spec::size_setting(name, &MapSizes::default()).map(|(setting, _)| setting);
    Table::new(name, setting, pins.open_map(name)?)
}
