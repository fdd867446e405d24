//! Splits the tests between machines for `--shard`.

use std::str::FromStr;

use sha2::{Digest as _, Sha256};

use super::task::shared_cluster;

/// Part `number` of `count`, counted from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Shard {
    number: u32,
    count: u32,
}

impl Shard {
    /// Whether `test` belongs to this shard. Only the name decides, because the history and the
    /// environments differ between machines. Tests that share a cluster stay together.
    pub fn contains(self, test: &str) -> bool {
        let hash = Sha256::digest(shared_cluster(test).unwrap_or(test));
        u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]) % self.count == self.number - 1
    }
}

impl FromStr for Shard {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('/').map(|(k, n)| (k.parse(), n.parse())) {
            Some((Ok(number), Ok(count))) if (1..=count).contains(&number) => {
                Ok(Self { number, count })
            }
            _ => Err("expected K/N with K between 1 and N, such as 2/4"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shards_of(test: &str) -> Vec<u32> {
        Vec::from_iter((1..=4).filter(|&number| Shard { number, count: 4 }.contains(test)))
    }

    #[test]
    fn every_test_is_in_exactly_one_shard() {
        // The SHA-256 hash of "abc" starts with 0xba7816bf.
        assert_eq!(shards_of("abc"), [4]);
        for test in 0..50 {
            assert_eq!(shards_of(&format!("a::t{test}")).len(), 1);
            assert_eq!(
                shards_of(&format!("a::one_cluster::t{test}")),
                shards_of("a::one_cluster::t")
            );
        }
    }

    #[test]
    fn shard_outside_its_range_is_rejected() {
        assert_eq!(
            "4/4".parse(),
            Ok(Shard {
                number: 4,
                count: 4
            })
        );
        for text in ["", "1", "0/4", "5/4", "1/0", "-1/4", "1/2/3"] {
            assert!(text.parse::<Shard>().is_err(), "{text}");
        }
    }
}
