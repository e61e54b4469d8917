//! Reads the times that operators type. For the command line and the console; it is not a stable API.

use chrono::{DateTime, TimeDelta, Utc};
use postrider_core::{Error, ErrorKind, Result};

/// Reads a time in RFC 3339, or an age such as `2h`.
///
/// # Errors
///
/// [`ErrorKind::Invalid`]
pub fn past_time(text: &str, now: DateTime<Utc>) -> Result<DateTime<Utc>> {
    read(text, |span| now.checked_sub_signed(span))
}

/// Reads a time in RFC 3339, or a delay such as `2h`.
///
/// # Errors
///
/// [`ErrorKind::Invalid`]
pub fn future_time(text: &str, now: DateTime<Utc>) -> Result<DateTime<Utc>> {
    read(text, |span| now.checked_add_signed(span))
}

/// As [`future_time`], for the next run of a task. A time in the past is a mistake, which would run the task at once.
///
/// # Errors
///
/// [`ErrorKind::Invalid`]
pub fn run_time(text: &str, now: DateTime<Utc>) -> Result<DateTime<Utc>> {
    let time = future_time(text, now)?;
    if time < now {
        let why = format!(
            "{} UTC is in the past; give a later time, or run the task now",
            time.format("%F %T")
        );
        return Err(Error::new(ErrorKind::Invalid, "parse", why));
    }
    Ok(time)
}

fn read(
    text: &str,
    from_now: impl Fn(TimeDelta) -> Option<DateTime<Utc>>,
) -> Result<DateTime<Utc>> {
    let text = text.trim();
    let span = |(unit, seconds): (char, i64)| {
        let number: u32 = text.strip_suffix(unit)?.parse().ok()?;
        from_now(TimeDelta::try_seconds(i64::from(number) * seconds)?)
    };
    let relative = [('s', 1), ('m', 60), ('h', 3_600), ('d', 86_400)].into_iter().find_map(span);
    relative.or_else(|| Some(DateTime::parse_from_rfc3339(text).ok()?.to_utc())).ok_or_else(|| {
        let why = "expected a whole number with s, m, h or d, such as 90m, or a time such as 2027-03-01T09:00:00Z";
        Error::new(ErrorKind::Invalid, "parse", why)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_spans_and_times_with_a_zone() {
        let now: DateTime<Utc> = "2027-03-01T09:00:00Z".parse().unwrap();
        assert_eq!(past_time("90m", now).unwrap(), now - TimeDelta::minutes(90));
        assert_eq!(future_time(" 2d", now).unwrap(), now + TimeDelta::days(2));
        assert_eq!(past_time("2027-03-01T10:00:00+01:00", now).unwrap(), now);
        for text in
            ["", "2", "h", "-2h", "1.5h", "2027-03-01", "2027-03-01T09:00:00", "4000000000d"]
        {
            assert_eq!(past_time(text, now).unwrap_err().kind(), ErrorKind::Invalid, "{text}");
        }
    }
}
