//! Sizes as text, for the command line and for settings.

/// Parses `1024`, `512B`, `16KiB`, `1.5MiB`, `8GiB` or `2TiB` into bytes.
///
/// `None`: any other text, or not a whole number of bytes. `1MB` and `1M` are refused, because
/// programs disagree on whether they are powers of 1,000 or of 1,024.
pub fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let shift = match unit {
        "" | "B" => 0,
        "KiB" => 10,
        "MiB" => 20,
        "GiB" => 30,
        "TiB" => 40,
        _ => return None,
    };
    scaled(number, 1 << shift)
}

/// A decimal number such as `1.5`, times `unit`. `None` unless the product is whole and fits.
pub(crate) fn scaled(number: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let digits = format!("{whole}{fraction}");
    if !digits.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let product = digits.parse::<u128>().ok()?.checked_mul(unit.into())?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    u64::try_from(product / divisor).ok().filter(|_| product.is_multiple_of(divisor))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::parse_duration;

    #[test]
    fn sizes_are_exact_or_refused() {
        for (text, bytes) in [("7", 7), ("7B", 7), ("1.5KiB", 1536), ("2TiB", 2 << 40)] {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for bad in ["", ".", "KiB", "1MB", "1M", "1kib", "-1", "+1", "0.5", "1 KiB", "99999999TiB"]
        {
            assert_eq!(parse_size(bad), None, "{bad}");
        }
    }

    #[test]
    fn durations_are_exact_or_refused() {
        for (text, millis) in [("0", 0), ("1.5s", 1500), ("2m", 120_000), ("2min", 120_000)] {
            assert_eq!(parse_duration(text).map(|time| time.as_millis()), Some(millis), "{text}");
        }
        for bad in ["", "7", "s", "1M", "1e3s", "-1s", "0.5ms", "1.2.3s", "1h30m", "1\u{e9}"] {
            assert_eq!(parse_duration(bad), None, "{bad}");
        }
    }
}
