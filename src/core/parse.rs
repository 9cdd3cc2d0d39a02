//! Sizes, durations and moments as people type them. Flags, files, variables and settings all use these parsers.

use std::time::Duration;

use time::format_description::StaticFormatDescription;
use time::macros::format_description;
use time::{Date, Time, UtcOffset};

/// The longest accepted duration. A longer one could overflow when it is added to a time.
pub(crate) const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Why a text is not understood. The message does not repeat the text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum ParseError {
    #[error("expected a size, such as 500MB, 1.5GiB or 1G (which is 1 GiB)")]
    Size,
    #[error("this size is too large")]
    TooLarge,
    #[error("expected a duration, such as 500ms, 90s, 1h30m or 7days")]
    Duration,
    #[error("a duration must be less than 100 years")]
    TooLong,
    #[error("M may mean minutes or months: write {text_as_minutes} or {text_as_months}")]
    MinutesOrMonths { text_as_minutes: String, text_as_months: String },
    #[error("the unit is missing: write {0}ms, {0}s, {0}min or {0}h")]
    NoUnit(u64),
    #[error(
        "expected a time: 2026-12-19T14:00:00+01:00, \"2026-12-19 14:00 UTC\", or a duration such as 2h"
    )]
    Moment,
    #[error("day and month may be in either order: write YEAR-MONTH-DAY, such as 2026-12-19")]
    DayOrMonth,
    #[error(
        "the day is missing: write it first, such as \"2026-12-19 14:00 UTC\", or give a duration such as 2h"
    )]
    NoDay,
    #[error("names of time zones are ambiguous: write UTC, or the offset, such as +01:00")]
    ZoneName,
}

/// Reads "17", "500MB" (powers of 1000), or "1.5 GiB" and "20G" (powers of 1024), in either case.
pub fn byte_size(text: &str) -> Result<u64, ParseError> {
    let text = text.trim();
    // No valid size has more than 20 digits, and more would overflow in the parsing library.
    if text.bytes().filter(u8::is_ascii_digit).count() > 20 {
        return Err(ParseError::TooLarge);
    }
    let is_bare = text.ends_with(|c: char| "kmgtp".contains(c.to_ascii_lowercase()));
    let parsed =
        parse_size::parse_size(if is_bare { format!("{text}iB") } else { text.to_owned() });
    parsed.map_err(|error| match error {
        parse_size::Error::PosOverflow => ParseError::TooLarge,
        _ => ParseError::Size,
    })
}

/// The shortest text with a unit that [`byte_size`] reads as exactly this size.
pub fn exact_size_text(bytes: u64) -> String {
    let binary = ["B", "KiB", "MiB", "GiB", "TiB"].into_iter().zip((0..).map(|n| 1024u64.pow(n)));
    let decimal = ["kB", "MB", "GB", "TB"].into_iter().zip((1..).map(|n| 1000u64.pow(n)));
    let fitting = binary.chain(decimal).filter(|(_, size)| bytes.is_multiple_of(*size));
    let (unit, size) = fitting.max_by_key(|(_, size)| *size).expect("bytes fit any size");
    format!("{}{unit}", bytes / size)
}

/// Reads "500ms", "1H", "1h 30min" or "7 days".
pub fn duration(text: &str) -> Result<Duration, ParseError> {
    let text = text.trim();
    match text.parse() {
        Ok(0) => return Ok(Duration::ZERO),
        Ok(number) => return Err(ParseError::NoUnit(number)),
        Err(_) => {}
    }
    let lower = text.to_lowercase();
    let time = humantime::parse_duration(&lower).map_err(|error| match error {
        humantime::DurationError::NumberOverflow => ParseError::TooLong,
        _ => ParseError::Duration,
    })?;
    let pieces =
        || text.as_bytes().chunk_by(|a, b| a.is_ascii_alphabetic() == b.is_ascii_alphabetic());
    if pieces().any(|piece| piece == b"M") {
        let with = |unit: &'static str| {
            let pieces = pieces().map(|piece| if piece == b"M" { unit.as_bytes() } else { piece });
            String::from_utf8_lossy_owned(pieces.collect::<Vec<_>>().concat())
        };
        return Err(ParseError::MinutesOrMonths {
            text_as_minutes: with("min"),
            text_as_months: with("months"),
        });
    }
    if time > DURATION_MAX { Err(ParseError::TooLong) } else { Ok(time) }
}

/// On which side of the present a bare duration lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeDirection {
    /// "2h" is two hours ago.
    Past,
    /// "2h" is in two hours.
    Future,
}

/// Reads a date with an optional time and zone (UTC without one), the stamp in the name of a backup, or a duration from
/// `now_us`. Times are microseconds since 1970, and earlier ones count as 0.
pub fn point_in_time_us(text: &str, now_us: u64, side: TimeDirection) -> Result<u64, ParseError> {
    let text = text.trim();
    let lower = text.to_ascii_lowercase();
    let (span, side) = match text {
        _ if lower == "now" => ("0", side),
        _ if lower.ends_with(" ago") => (&text[..text.len() - 4], TimeDirection::Past),
        _ if lower.starts_with("in ") => (&text[3..], TimeDirection::Future),
        _ => (text, side),
    };
    let span_us = match duration(span) {
        Ok(span) => span.as_micros() as u64,
        Err(ParseError::Duration) => return Ok(parse_date(text)?.time_us),
        Err(ParseError::NoUnit(_)) if let Ok(date) = parse_date(text) => return Ok(date.time_us),
        Err(other) => return Err(other),
    };
    Ok(if side == TimeDirection::Past {
        now_us.saturating_sub(span_us)
    } else {
        now_us.saturating_add(span_us)
    })
}

/// Whether this is a date that names no zone. It then means UTC only to somebody whose clock shows UTC.
pub fn is_date_without_zone(text: &str) -> bool {
    parse_date(text.trim()).is_ok_and(|date| !date.has_zone)
}

struct ParsedDate {
    time_us: u64,
    has_zone: bool,
}

fn parse_date(text: &str) -> Result<ParsedDate, ParseError> {
    let text = text.to_ascii_uppercase();
    const DAY: StaticFormatDescription =
        format_description!(version = 2, "[year][optional [-]][month][optional [-]][day]");
    const CLOCK: StaticFormatDescription = format_description!(
        version = 2,
        "[hour padding:none][optional [:]][minute][optional [[optional [:]][second][optional [.[subsecond]]]]]"
    );
    const OFFSET: StaticFormatDescription = format_description!(
        version = 2,
        "[offset_hour sign:mandatory padding:none][optional [[optional [:]][offset_minute]]]"
    );
    let (day, rest) = text.split_at(text.find(['T', ' ', '_', 'Z']).unwrap_or(text.len()));
    let day = Date::parse(day, DAY).map_err(|_| match day {
        _ if day.contains(':') && !day.contains('-') => ParseError::NoDay,
        _ if day.split(['/', '.', '-']).next().is_some_and(|first| first.len() <= 2)
            && day.len() >= 6 =>
        {
            ParseError::DayOrMonth
        }
        _ => ParseError::Moment,
    })?;
    let rest = rest.trim_start_matches(['T', ' ', '_']).replace(',', ".");
    let (clock, zone) = rest.split_at(
        rest.find(|c: char| !c.is_ascii_digit() && !":.".contains(c)).unwrap_or(rest.len()),
    );
    let clock = if clock.is_empty() { Ok(Time::MIDNIGHT) } else { Time::parse(clock, CLOCK) };
    let zone = zone.trim();
    let offset =
        match ["Z", "UTC", "GMT"].iter().find_map(|name| zone.strip_prefix(name)).unwrap_or(zone) {
            "" => UtcOffset::UTC,
            "AM" | "PM" => return Err(ParseError::Moment),
            name if name.starts_with(|c: char| c.is_ascii_alphabetic()) => {
                return Err(ParseError::ZoneName);
            }
            offset => UtcOffset::parse(offset, OFFSET).map_err(|_| ParseError::Moment)?,
        };
    let time = day.with_time(clock.map_err(|_| ParseError::Moment)?).assume_offset(offset);
    let time_us = u64::try_from(time.unix_timestamp_nanos() / 1000).unwrap_or(0);
    Ok(ParsedDate { time_us, has_zone: !zone.is_empty() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOON_US: u64 = 1_797_681_600_000_000;
    const HOUR_US: u64 = 3_600_000_000;

    #[test]
    fn sizes() {
        for text in ["1G", "1g", "1 GiB", "1gib", " 1024M ", "1073741824", "1_073_741_824 B"] {
            assert_eq!(byte_size(text), Ok(1 << 30), "{text}");
        }
        assert_eq!(byte_size("500MB"), Ok(500_000_000));
        assert_eq!(byte_size("1.5K"), Ok(1536));
        assert_eq!(byte_size("18446744073709551615"), Ok(u64::MAX));
        assert_eq!(byte_size("99999999T"), Err(ParseError::TooLarge));
        for text in ["", "G", "-1", "1,5G", "1 apple"] {
            assert_eq!(byte_size(text), Err(ParseError::Size), "{text}");
        }
    }

    #[test]
    fn durations() {
        for text in ["1H", "1h", "60m", "60 MIN", "3600S", "30min 1800s", "0.5h 30m", " 1 hour "] {
            assert_eq!(duration(text), Ok(Duration::from_secs(3600)), "{text}");
        }
        assert_eq!(duration("0"), Ok(Duration::ZERO));
        let said = |text| duration(text).unwrap_err().to_string();
        assert!(said("30M").ends_with("write 30min or 30months"));
        assert!(said("1H30M").ends_with("write 1H30min or 1H30months"));
        assert!(said("30").ends_with("write 30ms, 30s, 30min or 30h"));
        for text in ["100000y", "99999999999999999999999s"] {
            assert_eq!(duration(text), Err(ParseError::TooLong));
        }
    }

    #[test]
    fn moments() {
        for text in [
            "2026-12-19T12:00:00",
            "2026-12-19t12:00:00z",
            "2026-12-19 12:00",
            "2026-12-19 12:00 UTC",
            "2026-12-19 13:00+01:00",
            "2026-12-19 13:00:00+01",
            "2026-12-19 13:00:00 +0100",
            "2026-12-19 13:00 UTC+1",
            "2026-12-19 9:00 -03",
            "2026-12-19 11:30 -00:30",
            "2026-12-19 12:00:00.000000",
            "20261219T120000Z",
            "2h",
            "2H ago",
        ] {
            assert_eq!(
                point_in_time_us(text, NOON_US + 2 * HOUR_US, TimeDirection::Past),
                Ok(NOON_US),
                "{text}"
            );
        }
        for text in ["2026-12-19", "20261219"] {
            assert_eq!(point_in_time_us(text, 0, TimeDirection::Past), Ok(NOON_US - 12 * HOUR_US));
        }
        assert_eq!(
            point_in_time_us("2026-12-19 12:00:00,25", 0, TimeDirection::Past),
            Ok(NOON_US + 250_000)
        );
        assert_eq!(point_in_time_us("1h", NOON_US, TimeDirection::Future), Ok(NOON_US + HOUR_US));
        assert_eq!(point_in_time_us("in 1h", NOON_US, TimeDirection::Past), Ok(NOON_US + HOUR_US));
        assert_eq!(point_in_time_us("90y", NOON_US, TimeDirection::Past), Ok(0));
    }

    #[test]
    fn ambiguous_moments_are_refused_with_the_way_to_write_them() {
        for (text, error) in [
            ("14:00", ParseError::NoDay),
            ("01/02/2026", ParseError::DayOrMonth),
            ("19.12.2026 14:00", ParseError::DayOrMonth),
            ("2026-12-19 14:00 CST", ParseError::ZoneName),
            ("2026-12-19 2:00 PM", ParseError::Moment),
            ("2026-02-30", ParseError::Moment),
            ("yesterday", ParseError::Moment),
        ] {
            assert_eq!(point_in_time_us(text, NOON_US, TimeDirection::Past), Err(error), "{text}");
        }
    }

    #[test]
    fn no_text_panics() {
        let pieces = [
            "9999",
            "-12-31",
            "T",
            " ",
            "23:59:60",
            "+25",
            "-23:59",
            "Z",
            "é",
            "İ",
            "ago",
            "in ",
            "M",
            "y",
            "1e30",
            ".",
            "18446744073709551615",
        ];
        for number in 0..pieces.len().pow(4) {
            let text: String =
                (0..4).map(|nth| pieces[number / pieces.len().pow(nth) % pieces.len()]).collect();
            assert!(duration(&text).ok() <= Some(DURATION_MAX), "{text}");
            let _ = (byte_size(&text), point_in_time_us(&text, u64::MAX, TimeDirection::Future));
        }
    }
}
