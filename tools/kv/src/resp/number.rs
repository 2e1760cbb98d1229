//! Parses and formats numbers as Redis does.

/// Parses a canonical integer, without spaces, a plus sign or leading zeros, so that it round-trips.
pub(crate) fn integer(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let is_plain = matches!(digits.first(), Some(b'1'..=b'9')) || text == b"0";
    if is_plain { std::str::from_utf8(text).ok()?.parse().ok() } else { None }
}

/// Parses any float except NaN.
pub(crate) fn float(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    let number: f64 = text.parse().ok()?;
    (!number.is_nan()).then_some(number)
}

/// Formats a float as the shortest text that round-trips.
pub(crate) fn text(number: f64) -> String {
    if !number.is_finite() {
        return if number > 0.0 { "inf".into() } else { "-inf".into() };
    }
    let short = format!("{number:e}");
    let (digits, exponent) = short.split_once('e').expect("`{:e}` prints an exponent");
    let exponent: i32 = exponent.parse().expect("the exponent is an integer");
    let count = digits.bytes().filter(u8::is_ascii_digit).count() as i32;
    // The decimal exponent of the last digit.
    let last = exponent - (count - 1);
    if last >= 0 && exponent < count + 7 || last < 0 && (last > -7 || exponent.abs() < 4) {
        format!("{number}")
    } else if exponent < 0 {
        short
    } else {
        format!("{digits}e+{exponent}")
    }
}

/// Decimal places of [`decimal`].
const PLACES: usize = 17;

/// Parses a number with at most [`PLACES`] decimal places as fixed-point.
pub(crate) fn decimal(text: &[u8]) -> Option<i128> {
    let text = std::str::from_utf8(text).ok()?;
    let (integer, part) = text.split_once('.').unwrap_or((text, ""));
    let is_plain =
        part.bytes().all(|byte| byte.is_ascii_digit()) && part.len() <= PLACES && (1..=18).contains(&integer.len());
    let digits = is_plain.then(|| format!("{integer}{part:0<PLACES$}"))?;
    digits.parse().ok()
}

/// Formats a fixed-point number from [`decimal`] without trailing zeros.
pub(crate) fn decimal_text(number: i128) -> String {
    let digits = format!("{:0>1$}", number.unsigned_abs(), PLACES + 1);
    let (integer, part) = digits.split_at(digits.len() - PLACES);
    let sign = if number < 0 { "-" } else { "" };
    let part = part.trim_end_matches('0');
    if part.is_empty() { format!("{sign}{integer}") } else { format!("{sign}{integer}.{part}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decimals_are_exact() {
        let sum = |a: &str, b: &str| decimal_text(decimal(a.as_bytes()).unwrap() + decimal(b.as_bytes()).unwrap());
        assert_eq!(
            (sum("0.1", "0.2"), sum("-0.5", "0.25"), sum("3", "-3.0")),
            ("0.3".into(), "-0.25".into(), "0".into())
        );
        for text in ["1e5", "inf", "x", "", "0.123456789012345678", "1234567890123456789"] {
            assert_eq!(decimal(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn numbers_read_and_write_as_in_redis() {
        for text in ["0", "-1", "9223372036854775807", "-9223372036854775808"] {
            assert_eq!(integer(text.as_bytes()).unwrap().to_string(), text);
        }
        for text in ["", "+1", "01", " 1", "1 ", "-0", "1.0", "9223372036854775808", "one"] {
            assert_eq!(integer(text.as_bytes()), None, "{text}");
        }
        for (number, is) in
            [(1.0, "1"), (-0.5, "-0.5"), (3.1, "3.1"), (1e30, "1e+30"), (1.5e-9, "1.5e-9"), (1e5, "100000")]
        {
            assert_eq!(text(number), is);
        }
        assert_eq!(
            (float(b"inf"), float(b"-inf"), float(b"nan")),
            (Some(f64::INFINITY), Some(f64::NEG_INFINITY), None)
        );
        assert_eq!((text(f64::INFINITY), text(f64::NEG_INFINITY)), ("inf".into(), "-inf".into()));
    }
}
