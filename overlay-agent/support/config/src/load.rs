//! Loads the agent's configuration file, and resolves the settings that depend on the host.

use std::path::Path;

use overlay_cluster::names::NodeName;
use overlay_environment::text_file::{self, FileSpec, TextFileError};

use crate::{Config, ConfigError, GroupName, MAX_CONFIG_BYTES};

/// The configuration file to read if none is specified. This file is optional.
pub const DEFAULT_PATH: &str = "/etc/overlay/overlay-agent.toml";
const CONFIG_FILE: FileSpec = FileSpec {
    name: "agent configuration file",
    max_bytes: MAX_CONFIG_BYTES as u64,
};

/// An error that occurred while reading or parsing the configuration file.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("{}{}", .0, missing_file_hint(.0))]
    File(#[from] TextFileError),
    #[error(transparent)]
    Config(#[from] ConfigError),
}

fn missing_file_hint(error: &TextFileError) -> &'static str {
    match error.is_missing() {
        true => ": specify another file with --config, or create one from docs/overlay-agent.toml",
        false => "",
    }
}

/// Loads the configuration from `explicit_path`, or else from [`DEFAULT_PATH`]. If the default file
/// does not exist, returns the default configuration.
pub fn load(explicit_path: Option<&Path>) -> Result<Config, LoadError> {
    let path = explicit_path.unwrap_or(Path::new(DEFAULT_PATH));
    match text_file::read(path, CONFIG_FILE) {
        Ok(text) => Ok(Config::parse(path, &text)?),
        Err(error) if explicit_path.is_none() && error.is_missing() => Ok(Config::default()),
        Err(error) => Err(error.into()),
    }
}

/// Returns whether the file at [`DEFAULT_PATH`] may set `kubernetes.former_subnets`. Unlike
/// [`load`], this tolerates invalid settings.
pub fn may_be_migrating() -> bool {
    let text = text_file::read(Path::new(DEFAULT_PATH), CONFIG_FILE).ok();
    let table = text.and_then(|text| text.parse::<toml::Table>().ok());
    table.is_none_or(|table| {
        let section = table.get("kubernetes");
        let subnets = section.and_then(|it| it.get("former_subnets"));
        subnets.is_some_and(|it| it.as_array().is_none_or(|all| !all.is_empty()))
    })
}

/// Returns the configured node name, or else the first label of the hostname.
pub fn node_name(config: &Config) -> Result<NodeName, ConfigError> {
    let system = rustix::system::uname();
    config.node_name(&system.nodename().to_string_lossy())
}

/// Returns a message for each setting that is valid but cannot work on this host. Such settings do
/// not prevent the agent from starting, because an existing node may not need them.
pub fn validate_for_host(config: &Config) -> Vec<String> {
    let mut faults = config.unusable_settings();
    let group = config.api.group.as_str();
    if config.api.group != GroupName::default() && !group_exists(group) {
        faults.push(format!(
            "`api.group` is {group}, but this host has no such group: create it with `groupadd \
             {group}`, or specify another group"
        ));
    }
    faults
}

/// Returns whether the Unix group `name` exists. Assumes that it does if the lookup fails.
fn group_exists(name: &str) -> bool {
    nix::unistd::Group::from_name(name).map_or(true, |group| group.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_config_file_is_an_error_if_its_path_was_given() {
        let message = load(Some(Path::new("/no/such/file")))
            .unwrap_err()
            .to_string();
        assert!(
            message.contains("/no/such/file") && message.contains("--config"),
            "{message}"
        );
    }

    #[test]
    fn config_path_to_oversized_file_or_directory_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("agent.toml");
        std::fs::write(&path, "#".repeat(MAX_CONFIG_BYTES + 1)).unwrap();
        assert!(matches!(
            load(Some(&path)),
            Err(LoadError::File(TextFileError::TooLong { .. }))
        ));
        std::fs::write(&path, "#".repeat(MAX_CONFIG_BYTES)).unwrap();
        assert_eq!(load(Some(&path)).unwrap(), Config::default());
        assert!(matches!(
            load(Some(directory.path())),
            Err(LoadError::File(TextFileError::Read { .. }))
        ));
    }

    #[test]
    fn unknown_api_group_is_reported() {
        assert_eq!(validate_for_host(&Config::default()), [""; 0]);
        let text = "[api]\ngroup = \"nobody-has-this\"";
        let config =
            Config::parse(Path::new("agent.toml"), text).expect("the configuration is valid");
        let messages = validate_for_host(&config);
        assert!(
            messages.len() == 1 && messages[0].contains("groupadd nobody-has-this"),
            "{messages:?}"
        );
    }
}
