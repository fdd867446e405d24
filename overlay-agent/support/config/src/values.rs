//! Validated value types for configuration settings. They are checked during deserialization, so
//! that an error can name the line.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    num::NonZero,
    ops::Deref,
    path::{Path, PathBuf},
    str::FromStr as _,
};

use serde::{Deserialize, Serialize};
use tracing_subscriber::filter::{LevelFilter, Targets};

/// Error for a configuration value that is not valid for its setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigValueError {
    #[error("`{0}` is not a valid absolute path: start it with `/` and do not use `..`")]
    Path(String),
    #[error("0 is not a valid port: use 1 to 65535")]
    Port,
    #[error(
        "`{0}` is not a valid group name: use 1 to 32 characters from `a` to `z`, `0` to `9`, \
         `_` and `-`, starting with a letter or `_`"
    )]
    Group(String),
    #[error(
        "`{0}` is not a valid log level: use `error`, `warn`, `info`, `debug` or `trace`, or \
         per-module levels such as `info,overlay_agent::daemon=debug`"
    )]
    Level(String),
    #[error(
        "`{0}` is not a valid resolver address: write it as 192.0.2.53, 192.0.2.53:5353, \
         2001:db8::53 or [2001:db8::53]:5353"
    )]
    Upstream(String),
    #[error("{0} is not the address of a single resolver: specify a unicast address")]
    NotUnicast(IpAddr),
    #[error(
        "`{0}` is not a valid listen address with a port: write it as 127.0.0.1:7791, \
         [::1]:7791, or 0.0.0.0:7791 for all interfaces"
    )]
    Metrics(String),
}

macro_rules! text {
    ($name:ident) => {
        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }
    };
}

/// An absolute path that contains no `..` component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct AbsolutePath(PathBuf);

impl AbsolutePath {
    pub(super) fn from_static(path: &'static str) -> Self {
        Self(path.into())
    }
}

impl TryFrom<String> for AbsolutePath {
    type Error = ConfigValueError;

    fn try_from(text: String) -> Result<Self, ConfigValueError> {
        let path = Path::new(&text);
        let plain = path.is_absolute() && !text.contains('\0');
        if plain && path.components().all(|part| part.as_os_str() != "..") {
            // Normalize the path, so that different spellings of it compare equal.
            Ok(Self(path.components().collect()))
        } else {
            Err(ConfigValueError::Path(text))
        }
    }
}

impl Deref for AbsolutePath {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.0
    }
}

/// A non-zero TCP or UDP port number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
pub struct Port(NonZero<u16>);

impl Port {
    pub const DEFAULT: Self = Self(NonZero::new(super::DEFAULT_PORT).unwrap());

    pub fn get(self) -> u16 {
        self.0.get()
    }
}

impl TryFrom<u16> for Port {
    type Error = ConfigValueError;

    fn try_from(port: u16) -> Result<Self, ConfigValueError> {
        NonZero::new(port).map(Self).ok_or(ConfigValueError::Port)
    }
}

impl From<Port> for u16 {
    fn from(port: Port) -> Self {
        port.get()
    }
}

/// A syntactically valid Unix group name. The group need not exist on this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct GroupName(String);

impl GroupName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for GroupName {
    fn default() -> Self {
        Self("overlay".to_owned())
    }
}

impl TryFrom<String> for GroupName {
    type Error = ConfigValueError;

    fn try_from(text: String) -> Result<Self, ConfigValueError> {
        let first = |b: &u8| b.is_ascii_lowercase() || *b == b'_';
        let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"_-".contains(&b);
        let is_name = (1..=32).contains(&text.len())
            && text.as_bytes().first().is_some_and(first)
            && text.bytes().all(inner);
        match is_name {
            true => Ok(Self(text)),
            false => Err(ConfigValueError::Group(text)),
        }
    }
}

impl fmt::Display for GroupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text!(GroupName);

/// A log filter: a global level, per-module levels, or both.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct LogLevel {
    text: String,
    targets: Targets,
}

// `Targets` does not implement `Eq`, although its `PartialEq` is a full equivalence relation.
impl Eq for LogLevel {}

impl LogLevel {
    pub fn targets(&self) -> &Targets {
        &self.targets
    }
}

impl Default for LogLevel {
    fn default() -> Self {
        Self {
            text: "info".to_owned(),
            targets: silence_openraft(Targets::new().with_default(tracing::Level::INFO), "info"),
        }
    }
}

impl TryFrom<String> for LogLevel {
    type Error = ConfigValueError;

    fn try_from(text: String) -> Result<Self, ConfigValueError> {
        let has_valid_level = |part: &str| {
            // Check the level explicitly: `Targets` would treat a misspelt level as a module name
            // and log everything for that module.
            let level = part.rsplit_once('=').map_or(part, |(_, level)| level);
            !level.is_empty() && LevelFilter::from_str(level).is_ok()
        };
        match Targets::from_str(&text) {
            Ok(targets) if text.split(',').all(|part| has_valid_level(part.trim())) => {
                let targets = silence_openraft(targets, &text);
                Ok(Self { text, targets })
            }
            _ => Err(ConfigValueError::Level(text)),
        }
    }
}

/// Disables openraft's log messages, unless the filter mentions openraft or its level is `debug` or
/// `trace`. While a manager is down, openraft logs several lines per heartbeat, and
/// `overlay status` already reports the outage.
fn silence_openraft(targets: Targets, text: &str) -> Targets {
    const OPENRAFT_TARGET: &str = "openraft";
    let all = [tracing::Level::DEBUG, tracing::Level::TRACE].map(LevelFilter::from_level);
    match targets.default_level() {
        Some(level) if !text.contains(OPENRAFT_TARGET) && !all.contains(&level) => {
            targets.with_target(OPENRAFT_TARGET, LevelFilter::OFF)
        }
        _ => targets,
    }
}

impl fmt::Display for LogLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

text!(LogLevel);

/// The address of an upstream DNS resolver. The port defaults to 53.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Upstream(SocketAddr);

impl Upstream {
    pub fn get(self) -> SocketAddr {
        self.0
    }
}

impl TryFrom<String> for Upstream {
    type Error = ConfigValueError;

    fn try_from(text: String) -> Result<Self, ConfigValueError> {
        let address = match (text.parse::<IpAddr>(), text.parse::<SocketAddr>()) {
            (Ok(ip), _) => SocketAddr::new(ip, 53),
            (_, Ok(address)) if address.port() != 0 => address,
            _ => return Err(ConfigValueError::Upstream(text)),
        };
        match overlay_primitives::address::resolver::is_valid_resolver(address) {
            true => Ok(Self(address)),
            false => Err(ConfigValueError::NotUnicast(address.ip())),
        }
    }
}

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.port() {
            53 => write!(f, "{}", self.0.ip()),
            _ => write!(f, "{}", self.0),
        }
    }
}

text!(Upstream);

/// A listen address for the metrics endpoint. It has a non-zero port and is neither multicast nor
/// broadcast.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct MetricsAddress(SocketAddr);

impl MetricsAddress {
    pub fn get(self) -> SocketAddr {
        self.0
    }
}

impl TryFrom<String> for MetricsAddress {
    type Error = ConfigValueError;

    fn try_from(text: String) -> Result<Self, ConfigValueError> {
        let address = text.parse::<SocketAddr>().ok();
        let is_bindable = |address: &SocketAddr| {
            let ip = address.ip().to_canonical();
            address.port() != 0 && !ip.is_multicast() && ip != IpAddr::V4(Ipv4Addr::BROADCAST)
        };
        let address = address.filter(is_bindable);
        address.map(Self).ok_or(ConfigValueError::Metrics(text))
    }
}

impl fmt::Display for MetricsAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

text!(MetricsAddress);
