//! The API type for one node's part of a support bundle.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Response to `GET /v1/nodes/{node}/diagnostics`. It contains no keys and no tokens.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Diagnostics {
    /// The text of each file by its name. The names and the contents may change in any release.
    pub files: BTreeMap<String, String>,
    /// Describes each file that is missing or truncated.
    pub errors: Vec<String>,
}
