//! Strict parsing of subnets in CIDR notation, for command-line arguments, configuration files and
//! JSON.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize as _, Deserializer, de};

use super::mistake::{InputMistake, find_leading_zero};
use crate::diagnostic::REMEDY;

/// An error from parsing a subnet in CIDR notation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SubnetParseError {
    #[error("not a valid subnet{REMEDY}write ADDRESS/PREFIX, such as 10.0.9.0/24")]
    Malformed,
    #[error("not a valid subnet: {}", leading_zero_mistake(.0))]
    LeadingZero(String),
}

fn leading_zero_mistake(address: &str) -> InputMistake<'_> {
    InputMistake::LeadingZero { address }
}

/// Parses a subnet in CIDR notation. Host bits may be set.
///
/// Unlike `ipnet`'s parser, this rejects leading zeros: `ipnet` reads 010.0.0.0/8 as 10.0.0.0/8,
/// while other software reads it as 8.0.0.0/8.
pub fn parse(text: &str) -> Result<IpNet, SubnetParseError> {
    let text = text.trim();
    if let Some(address) = find_leading_zero(text) {
        return Err(SubnetParseError::LeadingZero(address.to_owned()));
    }
    let (address, length) = text.split_once('/').ok_or(SubnetParseError::Malformed)?;
    let address: IpAddr = address.parse().map_err(|_| SubnetParseError::Malformed)?;
    // Require plain digits, because Rust's integer parser also accepts a leading plus sign.
    if !length.bytes().all(|digit| digit.is_ascii_digit()) {
        return Err(SubnetParseError::Malformed);
    }
    let length = length.parse().map_err(|_| SubnetParseError::Malformed)?;
    IpNet::new(address, length).map_err(|_| SubnetParseError::Malformed)
}

/// Deserializes a subnet with [`parse`], for use in `#[serde(deserialize_with)]`.
pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<IpNet, D::Error> {
    let text = String::deserialize(deserializer)?;
    parse(&text).map_err(de::Error::custom)
}

/// Deserializes an optional subnet with [`parse`], for use in `#[serde(deserialize_with)]`.
pub fn deserialize_option<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<IpNet>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?;
    text.map(|text| parse(&text).map_err(de::Error::custom))
        .transpose()
}

/// Deserializes a list of subnets with [`parse`], for use in `#[serde(deserialize_with)]`.
pub fn deserialize_list<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<IpNet>, D::Error> {
    let texts = Vec::<String>::deserialize(deserializer)?;
    let subnets = texts.iter().map(|text| parse(text));
    subnets.map(|it| it.map_err(de::Error::custom)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn ambiguous_or_malformed_subnets_are_rejected() {
        for text in [
            "10.0.9.0/24",
            "10.0.9.1/24",
            "0.0.0.0/0",
            "FD00:9::/64",
            "::ffff:10.0.0.0/104",
        ] {
            assert_eq!(parse(text), Ok(text.parse().unwrap()), "{text}");
        }
        assert_eq!(parse(" 10.0.9.0/24 "), parse("10.0.9.0/24"));
        for (text, expected) in [
            ("010.0.9.0/24", "octal or decimal"),
            ("10.0.009.0/24", "octal or decimal"),
            ("::ffff:010.0.0.0/104", "octal or decimal"),
            ("10.0.9.0", "ADDRESS/PREFIX"),
            ("10.0.9.0/33", "ADDRESS/PREFIX"),
            ("10.0.9.0/+24", "ADDRESS/PREFIX"),
            ("10.0.9.0/", "ADDRESS/PREFIX"),
            ("/24", "ADDRESS/PREFIX"),
        ] {
            let error = parse(text).expect_err(text).to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    proptest! {
        #[test]
        fn subnets_round_trip(address in any::<IpAddr>(), length in 0_u8..=32) {
            let net = IpNet::new(address, length).unwrap();
            prop_assert_eq!(parse(&net.to_string()), Ok(net));
        }

        #[test]
        fn subnet_parser_agrees_with_the_ipnet_crate_on_random_input(text in r"[0-9a-f:./ ]{0,20}|([0-9]{1,2}\.){3}[0-9]/[0-9]{1,2}|[0-9a-f]{0,4}::[0-9a-f]{0,4}/[0-9]{1,3}") {
            if let Ok(net) = parse(&text) {
                // If `ipnet` also accepts the text, both parsers must return the same subnet.
                prop_assert_eq!(text.trim().parse::<IpNet>().ok().unwrap_or(net), net);
            }
        }
    }
}
