//! Reads a network's driver options with the meaning that they have in Docker's overlay driver.
//!
//! The facts are from moby's `libnetwork/drivers/overlay` and `libnetwork/network.go`. There are two
//! exceptions: `encrypted=false` does not encrypt, and an unknown option is an error, because it may
//! be a misspelt `encrypted`.

use overlay_api::{
    ApiError, Code,
    network_options::{DOCKER_MTU_OPTION, DOCKER_VNI_OPTION, NetworkOptions},
};

use crate::protocol::is_driver_option;

pub fn parse<'a>(
    given: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Result<NetworkOptions, ApiError> {
    let given = given.into_iter().filter(|(name, _)| is_driver_option(name));
    let given = given.filter_map(|(name, value)| {
        let value = match (name.as_str(), value.as_str()) {
            // Docker encrypts whatever the value is.
            ("encrypted", value) if !["false", "0"].contains(&value) => "true",
            // Direct server return shows the client's address to a task, as every service does here.
            ("dsr", _) | (DOCKER_MTU_OPTION, "0") => return None,
            // Docker takes one VNI for each subnet, and ignores the remaining ones.
            (DOCKER_VNI_OPTION, list) => list.split_once(',').map_or(list, |(first, _)| first),
            (_, value) => value,
        };
        Some((name.as_str(), Some(value)))
    });
    NetworkOptions::parse(given).map_err(|error| ApiError::from_error(Code::BadRequest, &error))
}

#[cfg(test)]
mod tests {
    use overlay_ebpf::abi::Vni;

    use super::*;

    fn parse_one(name: &str, value: &str) -> Result<NetworkOptions, ApiError> {
        parse([(&name.to_owned(), &value.to_owned())])
    }

    #[test]
    fn every_value_of_dockers_option_encrypts_except_false() {
        for value in ["", "true", "True", "yes", "1", "enabled", "no"] {
            assert!(parse_one("encrypted", value).unwrap().encrypted, "{value}");
        }
        assert!(!parse_one("encrypted", "false").unwrap().encrypted);
        assert!(parse_one("encryptd", "true").is_err());
    }

    #[test]
    fn options_of_dockers_overlay_driver_are_accepted() {
        for (name, value) in [
            ("dsr", ""),
            (DOCKER_MTU_OPTION, "0"),
            ("com.docker.network.bridge.name", "br0"),
        ] {
            assert_eq!(parse_one(name, value), Ok(NetworkOptions::default()));
        }
        let options = parse_one(DOCKER_VNI_OPTION, "5000,5001").unwrap();
        assert_eq!(options.vni.map(Vni::get), Some(5000));
    }
}
