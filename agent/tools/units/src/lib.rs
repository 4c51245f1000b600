//! Parses and prints sizes and times, for arguments and tables.

use std::time::Duration;

/// An invalid size, time or amount of CPU time. Each variant holds the input.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// The size is malformed.
    #[error("{0:?} is not a size such as 256M, 1.5G or 500GB")]
    NotSize(String),
    /// The size does not fit into 64 bits.
    #[error("{0:?} is too large")]
    TooLarge(String),
    /// The time is malformed.
    #[error("{0:?} is not a time such as 30s, 5m or 1h")]
    NotTime(String),
    /// The time exceeds 366 days.
    #[error("{0:?} is longer than a year")]
    TooLong(String),
    /// The amount of CPU time is malformed.
    #[error("{0:?} is neither a share of a CPU such as 50% nor a number of CPUs such as 1.5")]
    NotProcessors(String),
    /// The amount of CPU time is zero.
    #[error("{0:?} is too small: at least 1% is needed")]
    ZeroProcessors(String),
}

/// Converts a duration to milliseconds, at most `u64::MAX`.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Parses a size in bytes: a number, optionally with K, M, G or T (powers of 1,024), such as
/// `256M`, `1.5G`, `500GB` or `2GiB`. Rounds fractions down to the next smaller unit.
pub fn parse_size(text: &str) -> Result<u64, ParseError> {
    let invalid = || ParseError::NotSize(text.to_owned());
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, unit) = text.split_at(end.unwrap_or(text.len()));
    let shift = match unit.to_ascii_uppercase().as_str() {
        "" | "B" => 0,
        "K" | "KB" | "KIB" => 10,
        "M" | "MB" | "MIB" => 20,
        "G" | "GB" | "GIB" => 30,
        "T" | "TB" | "TIB" => 40,
        _ => return Err(invalid()),
    };

    let (whole, fraction_bytes) = match number.split_once('.') {
        None => (number, 0),
        Some((_, fraction)) if fraction.len() > 3 || shift == 0 => return Err(invalid()),
        Some((whole, fraction)) => {
            let thousandths =
                parse_digits(fraction).ok_or_else(invalid)? * 10_u64.pow(3 - fraction.len() as u32);
            (whole, (thousandths * 1024 / 1000) << (shift - 10))
        }
    };

    parse_digits(whole)
        .ok_or_else(invalid)?
        .checked_mul(1 << shift)
        .and_then(|bytes| bytes.checked_add(fraction_bytes))
        .ok_or_else(|| ParseError::TooLarge(text.to_owned()))
}

/// Parses a decimal number. Unlike `str::parse`, refuses a sign.
fn parse_digits(text: &str) -> Option<u64> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// Parses a time: a number with `ms`, `s`, `m`, `h` or `d`, such as `30s`.
pub fn parse_duration(text: &str) -> Result<Duration, ParseError> {
    let invalid = || ParseError::NotTime(text.to_owned());
    let end = text
        .bytes()
        .position(|byte| !byte.is_ascii_digit())
        .ok_or_else(invalid)?;
    let number: u64 = text[..end].parse().map_err(|_| invalid())?;
    let milliseconds: u64 = match &text[end..] {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return Err(invalid()),
    };
    let milliseconds = number
        .checked_mul(milliseconds)
        .filter(|&all| all <= 366 * 86_400_000);
    milliseconds
        .map(Duration::from_millis)
        .ok_or_else(|| ParseError::TooLong(text.to_owned()))
}

/// Parses an amount of CPU time: a percentage of one CPU such as `50%`, or a number of CPUs such as
/// `2` or `1.5`. Returns percent of one CPU.
pub fn parse_processors(text: &str) -> Result<u32, ParseError> {
    let percent = if let Some(percent) = text.strip_suffix('%') {
        parse_digits(percent)
    } else {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
        let hundredths = match fraction.len() {
            1 => parse_digits(fraction).map(|tenths| tenths * 10),
            2 => parse_digits(fraction),
            _ => None,
        };
        parse_digits(whole).and_then(|whole| whole.checked_mul(100)?.checked_add(hundredths?))
    };
    let percent = percent
        .and_then(|percent| u32::try_from(percent).ok())
        .ok_or_else(|| ParseError::NotProcessors(text.to_owned()))?;

    if percent == 0 {
        return Err(ParseError::ZeroProcessors(text.to_owned()));
    }
    Ok(percent)
}

/// Formats a size for a table: `256M`, `1.5G`, `12K`, `300B`, `0`.
pub fn show_size(bytes: u64) -> String {
    let units = [(40, 'T'), (30, 'G'), (20, 'M'), (10, 'K'), (0, 'B')];
    let Some((shift, letter)) = units.into_iter().find(|&(shift, _)| bytes >= 1 << shift) else {
        return "0".to_owned();
    };
    let tenths = (u128::from(bytes) * 10) >> shift;
    match tenths % 10 {
        rest if rest != 0 && tenths < 1_000 => format!("{}.{rest}{letter}", tenths / 10),
        _ => format!("{}{letter}", tenths / 10),
    }
}

/// Formats a duration for a table, in one unit: `42s`, `5m`, `3h`, `12d`.
pub fn show_seconds(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds}s"),
        120..7_200 => format!("{}m", seconds / 60),
        7_200..172_800 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processors() {
        for (text, percent) in [
            ("50%", 50),
            ("150%", 150),
            ("1", 100),
            ("1.5", 150),
            ("0.25", 25),
            ("16", 1600),
        ] {
            assert_eq!(parse_processors(text), Ok(percent), "{text}");
        }
        for text in [
            "",
            "%",
            "0",
            "0%",
            "0.0",
            "-1",
            "1.",
            ".5",
            "1.505",
            "1,5",
            "50 %",
            "x",
            "99999999999",
        ] {
            assert!(parse_processors(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes() {
        let right = [
            ("0", 0),
            ("4096", 4096),
            ("256M", 256 << 20),
            ("2G", 2 << 30),
            ("1k", 1024),
            ("3T", 3 << 40),
            ("1.5G", 3 << 29),
            ("0.1G", 102 << 20),
            ("500GB", 500 << 30),
            ("2gib", 2 << 30),
            ("7B", 7),
        ];
        for (text, bytes) in right {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in [
            "",
            "M",
            "-1M",
            "+1M",
            "1.5",
            "1.G",
            ".5G",
            "1.2345G",
            "1 G",
            "1GX",
            "x",
            "１M",
            "99999999999T",
            "99999999999999999999",
        ] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations() {
        let right = [
            ("30s", 30_000),
            ("5m", 300_000),
            ("1h", 3_600_000),
            ("250ms", 250),
            ("2d", 172_800_000),
        ];
        for (text, milliseconds) in right {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(milliseconds)),
                "{text}"
            );
        }
        for text in [
            "",
            "30",
            "s",
            "-1s",
            "1.5h",
            "5 m",
            "9y",
            "1000d",
            "99999999999999999999s",
            "99999999999999h",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn what_is_shown() {
        let sizes = [
            (0, "0"),
            (1023, "1023B"),
            (1 << 10, "1K"),
            (256 << 20, "256M"),
            (3 << 29, "1.5G"),
            (u64::MAX, "16777215T"),
        ];
        for (bytes, text) in sizes {
            assert_eq!(show_size(bytes), text);
        }
        for (seconds, text) in [
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (7_200, "2h"),
            (172_800, "2d"),
        ] {
            assert_eq!(show_seconds(seconds), text);
        }
    }
}
