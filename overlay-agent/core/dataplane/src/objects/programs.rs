//! Formatting of the step that loads or unloads the BPF programs and maps, which are loaded and
//! pinned together.

use std::fmt;

use super::Change;
use crate::desired::MapSizes;

impl fmt::Display for Change<(), MapSizes> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Set(..) => "load BPF programs and maps",
            Self::Remove(()) => "unload BPF programs and maps",
        })
    }
}
