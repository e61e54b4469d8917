//! Cron expressions in a time zone, with the rules of Vixie cron.
//!
//! croner parses the fields and finds local times. They are converted here, because croner drops a run that a change of the
//! clocks moves to the next day, and takes `30 2,3 * * *` for an interval.

use chrono::{DateTime, FixedOffset, Utc};
use croner::{errors::CronError, parser::CronParser};
use jiff::{
    SignedDuration, Timestamp, civil,
    tz::{AmbiguousOffset, TimeZone},
};

/// The name of each field, what it accepts, and its number of values.
const FIELDS: [(&str, &str, u32); 5] = [
    ("minute", "0-59", 60),
    ("hour", "0-23", 24),
    ("day of month", "1-31", 31),
    ("month", "1-12 or jan-dec", 12),
    ("day of week", "0-7 or sun-sat", 7),
];

const SHORTHANDS: [(&str, &str); 7] = [
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];

#[derive(Debug, Clone)]
pub(super) struct Cron {
    local: Box<croner::Cron>,
    zone: TimeZone,
    /// Whether neither the minute nor the hour begins with `*`.
    is_fixed_time: bool,
}

impl Cron {
    /// Returns the reason if the expression or the zone is wrong.
    pub(super) fn parse(expression: &str, zone: &str) -> Result<Self, String> {
        let wrong = |reason| format!("wrong cron expression '{}': {reason}", expression.trim());
        let fields = split(expression).map_err(wrong)?;
        (0..fields.len()).try_for_each(|index| check_field(index, fields[index])).map_err(wrong)?;
        let [minute, hour, day, month, weekday] = fields;
        // In Vixie cron, `*/2` counts as a wildcard too, so that both days must match.
        let needs_both_days = day.starts_with('*') || weekday.starts_with('*');
        let parser = CronParser::builder().dom_and_dow(needs_both_days).build();
        let local = parser.parse(&fields.join(" ")).map_err(|error| wrong(describe(error)))?;
        if local.find_next_occurrence(&civil::date(2000, 1, 1).at(0, 0, 0, 0), true).is_err() {
            return Err(wrong(format!(
                "it never fires, because no date has the day of month '{day}', the month '{month}' and the day of week '{weekday}'"
            )));
        }
        let is_fixed_time = !minute.starts_with('*') && !hour.starts_with('*');
        Ok(Self { local: Box::new(local), zone: find_zone(zone)?, is_fixed_time })
    }

    pub(super) fn next_after(&self, time: DateTime<Utc>) -> Option<DateTime<Utc>> {
        let time = Timestamp::from_second(time.timestamp()).ok()?;
        let next =
            if self.is_fixed_time { self.next_fixed(time) } else { self.next_on_the_clock(time) };
        DateTime::from_timestamp(next?.as_second(), 0)
    }

    pub(super) fn offset_at(&self, time: DateTime<Utc>) -> Option<FixedOffset> {
        let time = Timestamp::from_second(time.timestamp()).ok()?;
        FixedOffset::east_opt(self.zone.to_offset(time).seconds())
    }

    /// A local time that occurs twice runs the first time. One that is left out runs when the clocks change.
    fn next_fixed(&self, after: Timestamp) -> Option<Timestamp> {
        let mut local = self.zone.to_datetime(after);
        loop {
            local = self.local.find_next_occurrence(&local, false).ok()?;
            let ambiguous = self.zone.to_ambiguous_timestamp(local);
            let is_left_out = matches!(ambiguous.offset(), AmbiguousOffset::Gap { .. });
            let mut time = ambiguous.earlier().ok()?;
            if is_left_out {
                time = self.zone.following(time).next()?.timestamp();
            }
            if time > after {
                return Some(time);
            }
        }
    }

    /// Finds the next time at which a clock in the zone shows a matching time.
    fn next_on_the_clock(&self, mut after: Timestamp) -> Option<Timestamp> {
        let (mut offset, mut changes) = (self.zone.to_offset(after), self.zone.following(after));
        loop {
            let local = self.local.find_next_occurrence(&offset.to_datetime(after), false).ok()?;
            let time = offset.to_timestamp(local).ok()?;
            let Some(change) = changes.next().filter(|change| change.timestamp() <= time) else {
                return Some(time);
            };
            after = change.timestamp().checked_sub(SignedDuration::from_secs(1)).ok()?;
            offset = change.offset();
        }
    }
}

fn split(expression: &str) -> Result<[&str; 5], String> {
    let mut expression = expression.trim();
    if expression.eq_ignore_ascii_case("@reboot") {
        return Err("it is no time; submit the task when the program starts".to_owned());
    }
    if expression.starts_with('@') {
        let known = SHORTHANDS.iter().find(|(name, _)| name.eq_ignore_ascii_case(expression));
        let names = || SHORTHANDS.map(|(name, _)| name).join(", ");
        expression = known.ok_or_else(|| format!("the shorthands are {}", names()))?.1;
    }
    let fields: Vec<_> = expression.split_whitespace().collect();
    fields.try_into().map_err(|fields: Vec<&str>| {
        let (count, names) = (fields.len(), FIELDS.map(|(name, ..)| name).join(", "));
        let advice = match fields.first() {
            Some(first) if first.contains("TZ=") => "; set the zone with `Schedule::time_zone`",
            _ if count > FIELDS.len() => "; for seconds, use `Schedule::every`",
            _ => "",
        };
        format!("it needs 5 fields ({names}), but has {count}{advice}")
    })
}

/// Parses a field alone, because the errors of croner name none.
fn check_field(index: usize, field: &str) -> Result<(), String> {
    let (name, values, count) = FIELDS[index];
    let mut alone = ["*"; 5];
    alone[index] = field;
    let mut steps = field.split(',').filter_map(|it| it.split_once('/')?.1.parse::<u32>().ok());
    let reason = if steps.any(|step| step > count) {
        // Cron would run `*/90` each hour.
        format!("a step cannot exceed {count}; for such intervals, use `Schedule::every`")
    } else if let Err(error) = CronParser::new().parse(&alone.join(" ")) {
        describe(error)
    } else {
        return Ok(());
    };
    Err(format!("the {name} is '{field}', but takes {values}: {reason}"))
}

fn describe(error: CronError) -> String {
    match error {
        CronError::ComponentError(reason) if reason.starts_with("Range") => {
            "a range goes upwards, within these; to pass their end, list two ranges".to_owned()
        }
        CronError::ComponentError(reason) | CronError::InvalidPattern(reason) => reason,
        // Its text quotes the field after names were replaced.
        CronError::IllegalCharacters(_) => "unknown name or character".to_owned(),
        other => other.to_string(),
    }
}

fn find_zone(name: &str) -> Result<TimeZone, String> {
    let zone = TimeZone::get(name).ok().filter(|zone| !zone.is_unknown());
    zone.ok_or_else(|| {
        format!(
            "unknown time zone '{name}'; use a name of the IANA database, such as 'Europe/Berlin'"
        )
    })
}
