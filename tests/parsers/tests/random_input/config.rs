//! The fuzz target for the agent's configuration file.

use std::path::Path;

use overlay_config::Config;
use overlay_primitives::text::encoding;

/// Checks that an accepted file round-trips, and that an agent with the default configuration can reload it.
pub fn config(bytes: &[u8]) -> bool {
    let parse = |text: &str| Config::parse(Path::new("agent.toml"), text);
    let Ok(text) = encoding::decode(bytes) else {
        return false;
    };
    let config = match parse(&text) {
        Ok(config) => config,
        Err(error) => {
            assert!(!error.to_string().is_empty());
            return false;
        }
    };
    let printed = toml::to_string(&config).expect("`check-config` prints it");
    assert_eq!(parse(&printed).expect("the printed file parses"), config);
    config.unusable_settings();
    let reloaded = Config::default().reload(&config);
    assert_eq!(
        reloaded.applied.is_empty(),
        reloaded.config == Config::default()
    );
    true
}

pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let uncommented: String = crate::harness::docs::read("overlay-agent.toml")
        .lines()
        .filter(|line| !line.starts_with("# "))
        .map(|line| line.trim_start_matches('#').to_owned() + "\n")
        .collect();
    vec![("config", uncommented.into())]
}
