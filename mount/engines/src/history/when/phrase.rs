//! Reads times in the grammar of GNU `date`.
//!
//! That grammar guesses: it reads `v1` as one o'clock in a military zone, and 01/02/2026 in the American order. A wrong
//! time restores or purges the wrong files, so such input never reaches the library.

use super::Invalid;
use jiff::tz::TimeZone;
use jiff::{Span, ZonedDateTime};
use proto::Time;

const MAX_BYTES: usize = 128;
const MONTHS: [&str; 12] = ["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
/// Abbreviations that stand for several time zones.
const AMBIGUOUS_ZONES: [&str; 5] = ["ast", "cst", "gst", "ist", "sst"];
/// `ls -l` omits the year of times up to half a year old.
const YEARLESS_SECS: i64 = 184 * 86_400;

/// Lowers the case, and replaces the words that the parsers lack.
pub fn normalize(text: &str) -> String {
    let lower = text.to_ascii_lowercase();
    let words = lower.split_whitespace().filter_map(|word| match word {
        "a" | "an" => Some("1"),
        "at" => None,
        word => Some(word),
    });
    Vec::from_iter(words).join(" ")
}

/// Parses a time in the past. `text` must come from [`normalize`].
pub fn parse(text: &str, now: &ZonedDateTime) -> Result<Time, Invalid> {
    let mut words = Vec::from_iter(text.split(' '));
    let now = take_local_zone(&mut words, now).map_or_else(|| now.clone(), |zone| now.with_time_zone(zone));
    let has_clock = words.iter().any(|word| is_clock(word));
    // Any other single word is more likely a mistyped or deleted snapshot.
    if text.len() > MAX_BYTES || words.len() < 2 && !has_clock || words.iter().any(|word| is_ambiguous(word)) {
        return Err(Invalid::Syntax);
    }
    let read = |back: Span| {
        parse_datetime::parse_datetime_at_date(now.checked_sub(back).ok()?, words.join(" ")).ok()?.into_zoned()
    };
    let is_any = |word: &str, names: &[&str]| names.iter().any(|name| word.starts_with(name));
    let mut date = read(Span::new()).ok_or(Invalid::Syntax)?;
    if date > now {
        // The library completes a date with this year, and a weekday with the coming week.
        let earlier = match words.iter().any(|word| is_any(word, &MONTHS)) {
            true => read(Span::new().years(1)),
            false => read(Span::new().weeks(1)).filter(|_| is_any(words[0], &WEEKDAYS)),
        };
        let age_secs = |date: &ZonedDateTime| now.timestamp().as_second() - date.timestamp().as_second();
        date = earlier.filter(|date| (1..YEARLESS_SECS).contains(&age_secs(date))).ok_or(Invalid::Future)?;
    }
    if has_clock && date.time_zone().to_ambiguous_timestamp(date.datetime()).is_ambiguous() {
        return Err(Invalid::ClockChange);
    }
    Ok(Time::from_nanos(date.timestamp().as_nanosecond()))
}

/// Removes the local zone's winter or summer abbreviation. The library lacks some, and takes China's CST for America's.
fn take_local_zone(words: &mut Vec<&str>, now: &ZonedDateTime) -> Option<TimeZone> {
    [0, 3, 6, 9].into_iter().find_map(|months: i64| {
        let season = now.time_zone().to_offset_info(now.checked_sub(Span::new().months(months)).ok()?.timestamp());
        words.remove(words.iter().position(|word| word.eq_ignore_ascii_case(season.abbreviation()))?);
        Some(season.offset().to_time_zone())
    })
}

fn is_clock(word: &str) -> bool {
    let rest = word.trim_start_matches(|c: char| c.is_ascii_digit());
    matches!(rest, "am" | "pm") || rest != word && rest.contains(':')
}

fn is_ambiguous(word: &str) -> bool {
    let unsigned = word.trim_start_matches(['+', '-']);
    let rest = unsigned.trim_start_matches(|c: char| c.is_ascii_digit());
    let digits = unsigned.len() - rest.len();
    let starts_with_year = digits == 4 && !rest.is_empty();
    let is_short_date = digits > 4 || rest.starts_with(['-', '.', '/']) && !starts_with_year;
    let mut letters = rest.split(|c: char| !c.is_ascii_alphabetic());
    let is_iso_letter = |letters: &str| starts_with_year && matches!(letters, "t" | "z");
    unsigned.is_empty()
        || is_short_date
        || letters.any(|letters| letters.len() == 1 && !is_iso_letter(letters) || AMBIGUOUS_ZONES.contains(&letters))
        || !rest.chars().all(|c| c.is_ascii_alphanumeric() || ":+-,./".contains(c))
}

#[cfg(test)]
mod tests {
    use super::super::Moment;
    use super::*;
    use proto::message::When;

    const BERLIN: &str = "CET-1CEST,M3.5.0,M10.5.0/3";

    /// On a Wednesday.
    fn moment(text: &str, zone: &str) -> Moment {
        const NOW: &str = "2027-01-06T16:00:00+01:00";
        let zoned = NOW.parse::<jiff::Timestamp>().unwrap().to_zoned_datetime(TimeZone::posix(zone).unwrap());
        Moment::parse(text.into(), &zoned)
    }

    fn utc(text: &str) -> When {
        When::Time(Time { secs: format!("{text}Z").parse::<jiff::Timestamp>().unwrap().as_second(), nanos: 0 })
    }

    #[test]
    fn phrases_and_the_output_of_date_and_ls_are_times() {
        let cases = [
            ("an hour ago", "2027-01-06 14:00"),
            ("1 Day 2 Hours ago", "2027-01-05 13:00"),
            ("last week", "2026-12-30 15:00"),
            ("last friday", "2026-12-31 23:00"),
            ("last wednesday", "2026-12-29 23:00"),
            ("Friday at 9:30", "2027-01-01 08:30"),
            ("Yesterday 3pm", "2027-01-05 14:00"),
            ("Tue Jan  5 14:30:05 CET 2027", "2027-01-05 13:30:05"),
            ("Tue Jan  5 02:30:05 PM EST 2027", "2027-01-05 19:30:05"),
            ("Tue 05 Jan 2027 02:30:05 PM UTC", "2027-01-05 14:30:05"),
            ("Tue Jan  5 14:30:05 +04 2027", "2027-01-05 10:30:05"),
            ("Tue, 05 Jan 2027 14:30:05 -0200", "2027-01-05 16:30:05"),
            ("Sun Oct 25 02:30:00 CEST 2026", "2026-10-25 00:30"),
            ("Jan  5 14:30", "2027-01-05 13:30"),
            ("5 Jan 14:30", "2027-01-05 13:30"),
            ("Dec 30 14:30", "2026-12-30 13:30"),
            ("Jun  1  2026", "2026-05-31 22:00"),
            ("2027-01-05 14:30:05.000000000 +0100", "2027-01-05 13:30:05"),
        ];
        let parsed = cases.map(|(text, _)| (text, moment(text, BERLIN).readings));
        assert_eq!(parsed, cases.map(|(text, time)| (text, Ok(vec![utc(time)]))));
    }

    #[test]
    fn an_abbreviation_of_the_local_zone_means_that_zone() {
        assert_eq!(moment("Tue Jan  5 14:30:00 CST 2027", "CST-8").readings(), [utc("2027-01-05 06:30")]);
        assert_eq!(moment("Tue Jan  5 14:30:00 AEST 2027", "AEST-10").readings(), [utc("2027-01-05 04:30")]);
    }

    #[test]
    fn a_snapshot_comes_before_a_time_of_the_same_spelling() {
        for (name, time) in [
            ("Yesterday", Some("2027-01-05 15:00")),
            ("3pm", Some("2027-01-06 14:00")),
            ("2027-01-05T14:30+00:00", Some("2027-01-05 14:30")),
        ]
        .into_iter()
        .chain(["friday", "v1", "a", "at", "12", "1.0", "dec1", "20261201", "01-02-03", "CET"].map(|name| (name, None)))
        {
            let expected = Vec::from_iter([When::Snapshot(name.into())].into_iter().chain(time.map(utc)));
            assert_eq!(moment(name, BERLIN).readings(), expected);
            assert_eq!(super::super::snapshot_name(name).as_deref(), Ok(name));
        }
    }

    #[test]
    fn guesses_and_future_times_are_refused() {
        let guesses = [
            "",
            "01/02/2026",
            "1/2 10:00",
            "01-02-03 10:00",
            "01.02.2026 9am",
            "260102 9am",
            "v 1",
            "Jan 5 9:00 IST",
            "(x) (y)",
            "@1 2",
        ];
        for (texts, error) in [
            (&guesses[..], Invalid::Syntax),
            (&["next friday", "2 hours", "Jan 6 17:00", "Dec 30 2027", "tomorrow 1am"], Invalid::Future),
            (&["Oct 25 02:30"], Invalid::ClockChange),
        ] {
            texts.iter().for_each(|text| assert_eq!(moment(text, BERLIN).readings, Err(error), "{text}"));
        }
    }
}
