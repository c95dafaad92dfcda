//! The value of `bwlimit`.

use serde::{Deserialize, Serialize};
use std::str::FromStr;

const MIN_RATE: u64 = 1 << 10;

/// Bytes per second; 0 is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rate(pub u64);

impl Rate {
    pub fn bytes_per_second(self) -> u64 {
        self.0
    }
}

impl FromStr for Rate {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Rate, &'static str> {
        let rate = proto::config::parse_size(text.strip_suffix("/s").unwrap_or(text)).ok();
        let rate = rate.filter(|rate| *rate == 0 || *rate >= MIN_RATE).map(Rate);
        rate.ok_or("write at least 1K bytes per second as a whole number, like 500K or 2M, or 0 for no limit")
    }
}

impl std::fmt::Display for Rate {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}/s", indicatif::BinaryBytes(self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_have_units_and_a_minimum() {
        assert_eq!(["0", "1k", "2MiB/s"].map(str::parse), [0, 1 << 10, 2 << 20].map(|rate| Ok(Rate(rate))));
        for bad in ["", "500", "-1M", "1.5M", "fast", "99999999999T"] {
            assert!(bad.parse::<Rate>().is_err(), "{bad}");
        }
    }
}
