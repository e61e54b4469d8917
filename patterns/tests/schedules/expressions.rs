//! The times of cron expressions, and their errors.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use jiff::{Timestamp, civil, tz::TimeZone};
use postrider_core::Env;
use postrider_patterns::Schedule;

/// Returns the first ticks after a time, in UTC.
fn ticks(expression: &str, zone: &str, after: &str, count: usize) -> Vec<String> {
    let after: DateTime<Utc> = format!("{after}:00Z").parse().unwrap();
    let ticks = Schedule::cron("a", expression).time_zone(zone).ticks_after(after).unwrap();
    ticks.take(count).map(|tick| tick.format("%m-%d %H:%M").to_string()).collect()
}

#[test]
fn understands_what_people_type_in_a_crontab() {
    let sundays = ["01-04 00:00", "01-11 00:00", "01-18 00:00"];
    let weekends = ["01-03 00:00", "01-04 00:00", "01-10 00:00"];
    let days = ["01-02 00:00", "01-03 00:00", "01-04 00:00"];
    for (expressions, expected) in [
        (
            &["0 2 * * mon-fri", "0 2 * * Mon-FRI", "00 02 * * 1-5"][..],
            ["01-01 02:00", "01-02 02:00", "01-05 02:00"],
        ),
        (&["0 0 * * 0", "0 0 * * 7", "0 0 * * sun", "@weekly", "0 0 * * sun-sun"], sundays),
        (&["0 0 * * sat-sun", "0 0 * * 6-7", "0 0 * * sat,sun", "0 0 * * sat-7"], weekends),
        (&["@daily", "@MIDNIGHT", " \t0\t0  * * *\r\n", "0 0 * * 0-7", "0 0 * * mon-sun"], days),
        (&["@hourly", "*/60 * * * *"], ["01-01 01:00", "01-01 02:00", "01-01 03:00"]),
        (&["@monthly"], ["02-01 00:00", "03-01 00:00", "04-01 00:00"]),
        (&["@yearly", "@annually", "0 0 1 jan *"], ["01-01 00:00"; 3]),
        (&["10-50/20 9 * * *"], ["01-01 09:10", "01-01 09:30", "01-01 09:50"]),
        (&["0 0 29 feb *"], ["02-29 00:00"; 3]),
        (&["0 0 L * *"], ["01-31 00:00", "02-28 00:00", "03-31 00:00"]),
        (&["0 0 * * fri#2"], ["01-09 00:00", "02-13 00:00", "03-13 00:00"]),
        // Either day may match, unless one begins with `*`.
        (&["0 0 13 * fri"], ["01-02 00:00", "01-09 00:00", "01-13 00:00"]),
        (&["0 0 */2 * fri"], ["01-09 00:00", "01-23 00:00", "02-13 00:00"]),
        (&["0 0 1-7 * */7"], ["01-04 00:00", "02-01 00:00", "03-01 00:00"]),
    ] {
        for expression in expressions {
            assert_eq!(ticks(expression, "UTC", "2026-01-01T00:00", 3), expected, "{expression}");
        }
    }
}

#[test]
fn errors_name_the_field() {
    for (expression, expected) in [
        ("60 * * * *", "the minute is '60', but takes 0-59"),
        ("*/0 * * * *", "the minute is '*/0'"),
        ("*/90 * * * *", "a step cannot exceed 60"),
        ("5/15 * * * *", "the minute is '5/15'"),
        ("1,,2 * * * *", "the minute is '1,,2'"),
        ("@ * * * *", "the shorthands are"),
        ("0 24 * * *", "the hour is '24'"),
        ("0 22-2 * * *", "the hour is '22-2', but takes 0-23: a range goes upwards"),
        ("0 mon * * *", "the hour is 'mon'"),
        ("0 ２ * * *", "the hour is '２'"),
        ("0 0 0 * *", "the day of month is '0'"),
        ("0 0 32 * *", "the day of month is '32'"),
        ("0 0 * 13 *", "the month is '13'"),
        ("0 0 * mon *", "the month is 'mon'"),
        ("0 0 * * 8", "the day of week is '8'"),
        ("0 0 * * mon-fry", "the day of week is 'mon-fry'"),
        ("0 0 * * fri-mon", "the day of week is 'fri-mon'"),
        ("0 0 30 2 *", "never fires, because no date has the day of month '30', the month '2'"),
        ("0 0 31 apr,jun *", "never fires"),
        ("0 0 2 * * *", "but has 6; for seconds"),
        ("0 2 * *", "day of week), but has 4"),
        ("", "but has 0"),
        ("CRON_TZ=UTC 0 2 * * *", "Schedule::time_zone"),
        ("@reboot", "it is no time"),
        ("@dayly", "the shorthands are"),
    ] {
        let error = Schedule::cron("a", expression).ticks_after(DateTime::UNIX_EPOCH).err();
        let error = error.unwrap_or_else(|| panic!("'{expression}' is accepted")).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_expressions_and_zones_fail_at_the_start() {
    let site = crate::schedules::Site::without_worker();
    let cron = |expression| Schedule::cron("nightly", expression).submit(crate::schedules::report);
    let refusal = site.refusal(cron("0 25 * * *")).await;
    assert!(refusal.contains("the hour") && refusal.contains("nightly"), "{refusal}");
    for zone in ["Europe/Berlim", "", "Etc/Unknown", "+01:00"] {
        let refusal = site.refusal(cron("@daily").time_zone(zone)).await;
        assert!(refusal.contains(&format!("unknown time zone '{zone}'")), "{refusal}");
    }
    let interval = crate::schedules::every(crate::schedules::HOUR).time_zone("UTC");
    assert!(site.refusal(interval).await.contains("an interval has no time zone"));
}

#[test]
fn follows_changes_of_the_clocks() {
    let (berlin, spring, autumn) = ("Europe/Berlin", "2025-03-30T00:00", "2025-10-25T23:45");
    for (expression, zone, after, expected) in [
        ("30 2 * * *", berlin, spring, ["03-30 01:00", "03-31 00:30"]),
        ("30 2 * * *", berlin, autumn, ["10-26 00:30", "10-27 01:30"]),
        ("0,30 2,3 * * *", berlin, spring, ["03-30 01:00", "03-30 01:30"]),
        ("30 2,3 * * *", berlin, autumn, ["10-26 00:30", "10-26 02:30"]),
        ("30 * * * *", berlin, spring, ["03-30 00:30", "03-30 01:30"]),
        ("30 * * * *", berlin, autumn, ["10-26 00:30", "10-26 01:30"]),
        // From 02:00 to 02:30.
        ("15 2 * * *", "Australia/Lord_Howe", "2025-10-04T00:00", ["10-04 15:30", "10-05 15:15"]),
        // From midnight to 01:00.
        ("@daily", "America/Havana", "2025-03-09T00:00", ["03-09 05:00", "03-10 04:00"]),
        // From Saturday 23:00 to Sunday.
        ("30 23 * * sat", "America/Nuuk", "2025-03-29T00:00", ["03-30 01:00", "04-06 00:30"]),
    ] {
        assert_eq!(ticks(expression, zone, after, 2), expected, "{expression} in {zone}");
    }
}

/// A random field, and the values that it stands for.
struct Field {
    text: String,
    values: BTreeSet<i8>,
}

impl Field {
    fn random(env: &Env, (min, max): (i8, i8), names: &[&str]) -> Self {
        let between = |low: i8, high: i8| {
            low + i8::try_from(env.random() % u64::try_from(high - low + 1).unwrap()).unwrap()
        };
        let word = |value: i8| match names.get(usize::try_from(value - min).unwrap()) {
            Some(name) if between(0, 1) == 0 => (*name).to_owned(),
            _ => value.to_string(),
        };
        let (mut parts, mut values) = (Vec::new(), BTreeSet::new());
        for _ in 0..between(1, 2) {
            // Clocks change at the low and high ends of the hours.
            let low = [between(min, min + 3), between(min, max), max]
                [usize::try_from(between(0, 2)).unwrap()];
            let (high, step) = (between(low, max), between(1, 4));
            // A range from 0 to `sun` is ambiguous.
            let end = if low == 0 { high.to_string() } else { word(high) };
            let (text, low, high, step) = match between(0, 5) {
                0 => ("*".to_owned(), min, max, 1),
                1 => (format!("*/{step}"), min, max, step),
                2 if low < high => (format!("{}-{end}", word(low)), low, high, 1),
                3 if low < high => (format!("{}-{end}/{step}", word(low)), low, high, step),
                _ => (word(low), low, low, 1),
            };
            parts.push(text);
            values.extend((low..=high).step_by(step.try_into().unwrap()));
        }
        Self { text: parts.join(","), values }
    }

    fn is_wildcard(&self) -> bool {
        self.text.starts_with('*')
    }
}

/// The rule of Vixie cron for one local minute.
fn matches([minute, hour, day, month, weekday]: &[Field; 5], time: civil::DateTime) -> bool {
    let number = time.weekday().to_sunday_zero_offset();
    let is_weekday = weekday.values.contains(&number) || weekday.values.contains(&(number + 7));
    let is_day = day.values.contains(&time.day());
    let needs_both = day.is_wildcard() || weekday.is_wildcard();
    minute.values.contains(&time.minute())
        && hour.values.contains(&time.hour())
        && month.values.contains(&time.month())
        && if needs_both { is_day && is_weekday } else { is_day || is_weekday }
}

/// Looks at the clock each minute, as the daemon does. A fixed time runs when the clock first reaches or passes it.
fn simulate(fields: &[Field; 5], zone: &TimeZone, start: i64, end: i64) -> Vec<i64> {
    let local = |second| zone.to_datetime(Timestamp::from_second(second).unwrap());
    let mut reached = local(start);
    let is_due = |second: &i64| {
        if fields[0].is_wildcard() || fields[1].is_wildcard() {
            return matches(fields, local(*second));
        }
        let mut is_due = false;
        while reached < local(*second) {
            reached = reached.checked_add(jiff::SignedDuration::from_secs(60)).unwrap();
            is_due |= matches(fields, reached);
        }
        is_due
    };
    (start + 60..=end).step_by(60).filter(is_due).collect()
}

#[test]
fn agrees_with_a_clock_that_is_read_each_minute() {
    let zones = [
        "Europe/Berlin",
        "America/New_York",
        "Australia/Lord_Howe",
        "America/Havana",
        "America/Nuuk",
        "America/Santiago",
    ];
    let months =
        ["jan", "Feb", "MAR", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
    let weekdays = ["sun", "Mon", "TUE", "wed", "thu", "fri", "sat", "sun"];
    let (env, mut compared) = (Env::simulated(1), 0);
    for case in 0..360 {
        let mut fields = [
            ((0, 59), &[][..]),
            ((0, 23), &[]),
            ((1, 31), &[]),
            ((1, 12), &months),
            ((0, 7), &weekdays),
        ]
        .map(|(range, names)| Field::random(&env, range, names));
        if case % 5 != 0 {
            fields[3] = Field { text: "*".to_owned(), values: (1..=12).collect() };
        }
        let (expression, name) = (fields.each_ref().map(|it| &*it.text).join(" "), zones[case % 6]);
        let zone = TimeZone::get(name).unwrap();
        let changes = zone.following(Timestamp::from_second(1_704_067_200).unwrap());
        let change = changes.map(|it| it.timestamp().as_second()).nth(case / 6 % 4).unwrap();
        let (start, end) = (change - 86_400, change + 86_400);
        let expected = simulate(&fields, &zone, start, end);

        let schedule = Schedule::cron("a", &*expression).time_zone(name);
        let after = |second| schedule.ticks_after(DateTime::from_timestamp(second, 0).unwrap());
        if after(start).is_err_and(|error| error.message().contains("never fires")) {
            assert!(expected.is_empty(), "{expression}");
            continue;
        }
        // Also from within a repeated hour, as after a restart.
        for from in [start, change - 1, change, change + 601] {
            let ticks = after(from).unwrap().map(|tick| tick.timestamp());
            let ticks = ticks.take_while(|tick| *tick <= end).collect::<Vec<_>>();
            let expected = expected.iter().copied().filter(|tick| *tick > from).collect::<Vec<_>>();
            assert_eq!(ticks, expected, "'{expression}' in {name} from {from}");
        }
        compared += expected.len();
    }
    assert!(compared > 10_000, "only {compared} ticks");
}
