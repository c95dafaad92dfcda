//! The value of `bwlimit`, and the sizes in flags that rsync and rclone have too.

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

    /// The value of `--bwlimit`.
    pub fn parse_flag(text: &str) -> Result<Rate, String> {
        let bytes = parse_size_with_unit(text.strip_suffix("/s").unwrap_or(text))?;
        Ok(bytes.to_string().parse()?)
    }
}

impl FromStr for Rate {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Rate, &'static str> {
        let rate = kfs_config::parse_size(text.strip_suffix("/s").unwrap_or(text)).ok();
        let rate = rate.filter(|rate| *rate == 0 || *rate >= MIN_RATE).map(Rate);
        rate.ok_or("write at least 1K bytes per second as a whole number, like 500K or 2M, or 0 for no limit")
    }
}

impl std::fmt::Display for Rate {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{}/s", indicatif::BinaryBytes(self.0))
    }
}

/// A size such as `100B` or `1.5M`. Only 0 needs no unit, because rsync and rclone read a bare number as KiB.
pub fn parse_size_with_unit(text: &str) -> Result<u64, String> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    match (number.parse::<f64>(), kfs_config::parse_size(&format!("1{unit}"))) {
        (Ok(number), Ok(unit_bytes)) if !unit.trim().is_empty() || number == 0.0 => {
            Ok((number * unit_bytes as f64) as u64)
        }
        _ => Err("write a number with the unit B, K, M, G or T, like 500K or 1.5M".to_owned()),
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

    #[test]
    fn a_flag_needs_a_unit() {
        assert_eq!(["0", "100B", "1.5M", "2 KiB"].map(parse_size_with_unit), [0, 100, 3 << 19, 2048].map(Ok));
        assert_eq!(Rate::parse_flag("1.5k/s"), Ok(Rate(1536)));
        for bad in ["", "5000", "5000/s", "1.5", "K", "-1M", "1.2.3M", "1e3K", "500B"] {
            assert!(Rate::parse_flag(bad).is_err(), "{bad}");
        }
    }
}
