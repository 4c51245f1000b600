//! The limit above which a node evicts.

use std::{fmt, io, path::Path, str::FromStr};

/// An eviction frees this part of the limit in addition, so that the next file does not start another one.
const MARGIN_PERCENT: u64 = 5;

/// The value of `--evict-above`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskLimit {
    /// Percent of the file system, whoever uses it.
    Share(u8),
    /// Bytes in the data directory.
    Size(u64),
}

#[derive(Debug, thiserror::Error)]
#[error("must be a share from 0% to 100%, or a size with a unit, such as 200G")]
pub struct BadLimit;

impl FromStr for DiskLimit {
    type Err = BadLimit;

    fn from_str(text: &str) -> Result<Self, BadLimit> {
        let limit = match text.strip_suffix('%') {
            Some(number) => number
                .parse()
                .ok()
                .filter(|percent| *percent <= 100)
                .map(Self::Share),
            // `85` is more likely a share without its sign than 85 bytes.
            None if text.ends_with(|last: char| last.is_ascii_digit()) => None,
            None => units::parse_size(text).ok().map(Self::Size),
        };
        limit.ok_or(BadLimit)
    }
}

impl fmt::Display for DiskLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Share(percent) => write!(f, "{percent}%"),
            Self::Size(bytes) => f.write_str(&units::show_size(*bytes)),
        }
    }
}

/// The bytes of a file system. As in df(1), reserved blocks count as neither used nor free.
#[derive(Debug, Clone, Copy)]
pub struct DiskUse {
    pub used: u64,
    pub free: u64,
}

impl DiskUse {
    pub fn of(path: &Path) -> io::Result<Self> {
        let stat = rustix::fs::statvfs(path)?;
        Ok(Self {
            used: stat.f_blocks.saturating_sub(stat.f_bfree) * stat.f_frsize,
            free: stat.f_bavail * stat.f_frsize,
        })
    }

    /// Bytes in a share of the file system.
    pub fn share(self, percent: u8) -> u64 {
        (self.used + self.free).div_ceil(100) * u64::from(percent)
    }

    pub fn is_nearly_full(self) -> bool {
        self.used > self.share(95)
    }
}

/// The bytes to free if `used` of `allowed` bytes are in use.
pub fn excess(used: u64, allowed: u64) -> u64 {
    if used <= allowed {
        return 0;
    }
    used - allowed + allowed / 100 * MARGIN_PERCENT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_a_share_or_a_size() {
        for text in ["0%", "85%", "100%", "200G"] {
            assert_eq!(text.parse::<DiskLimit>().unwrap().to_string(), text);
        }
        for text in ["", "%", "85", "101%", "-1%", "much"] {
            assert!(text.parse::<DiskLimit>().is_err(), "{text}");
        }
    }

    #[test]
    fn an_eviction_ends_below_the_limit() {
        assert_eq!(excess(1000, 1000), 0);
        assert_eq!(excess(1001, 1000), 51);

        let full = DiskUse {
            used: 1234,
            free: 0,
        };
        assert_eq!(excess(full.used, full.share(100)), 0);
    }
}
