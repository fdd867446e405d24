//! The call that the plugin `ovl` forwards for a container runtime.

use std::collections::BTreeMap;

use overlay_cni_host::{CniOperation, Invocation};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::ApiError;

/// Request body of `POST /v1/cni`: the arguments, environment and standard input with which the
/// container runtime ran the plugin.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PluginCall {
    pub arguments: Vec<String>,
    /// The environment variables whose names start with `CNI_`.
    pub environment: BTreeMap<String, String>,
    pub input: String,
}

impl PluginCall {
    pub fn operation(&self) -> Result<CniOperation, ApiError> {
        let invocation = Invocation {
            arguments: &self.arguments,
            environment: &self.environment,
            input: &self.input,
        };
        CniOperation::parse(&invocation).map_err(|error| ApiError::bad_request(&error))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PluginAnswer {
    /// The JSON that the plugin prints to standard output, if any.
    pub output: Option<Value>,
}
