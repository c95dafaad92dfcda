//! Parses WHEN (a time, a version id or a snapshot name) and resolves it to a mark.

mod phrase;

use crate::error::{Error, Kind, Result};
use crate::remote::session::{Session, SessionError};
use jiff::civil::{self, Date, DateTime};
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, ZonedDateTime};
use kfs_client::Client;
use proto::message::{HistoryRequest, Mark, MarkId, Role, Snapshot, UserName, When};
use proto::{Epoch, Position, Time};

pub const HELP: &str =
    "A time (`2h ago`, `last friday`, `2026-12-01 14:30`, RFC 3339), a version id (`@42`) or a snapshot name";

/// Replaces the `@` of a version id from before a folder was shared.
pub const HOME_ID_PREFIX: &str = "@home.";

/// Users cannot put this in a name, so a [`part_name`] never collides with a share's own snapshot.
const PART_SEPARATOR: char = '@';

/// Sorts by time, and has no colon, which Windows and Samba refuse in names.
const STATE_NAME_FORMAT: &str = "%Y-%m-%d_%H-%M-%S";

/// Changes reach the server within this many seconds of their date.
const RECENT_SECS: i64 = 15;

/// A parsed WHEN. Its error is reported by [`Moment::resolve`], which can add the available range.
#[derive(Clone, Debug)]
pub struct Moment {
    text: String,
    /// A word such as `3pm` is a snapshot if one has that name, and otherwise a time.
    readings: Result<Vec<When>, Invalid>,
    is_now: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Invalid {
    #[error(
        "it is ambiguous or unknown; write a time like `2026-12-01 14:30` or `2h ago`, a version id or a snapshot name"
    )]
    Syntax,
    #[error("a clock change makes that local time ambiguous; add an offset, as in 2026-10-25T02:30:00+02:00")]
    ClockChange,
    #[error("it is in the future")]
    Future,
}

impl From<String> for Moment {
    /// Relative times are fixed here, so a mount that restarts shows the same tree.
    fn from(text: String) -> Moment {
        Moment::parse(text, &ZonedDateTime::now())
    }
}

impl Moment {
    /// Parses `text` as if the time were `now`, so that every process selects the same mark for it.
    pub fn relative_to(text: String, now: std::time::SystemTime) -> Moment {
        Moment::parse(text, &ZonedDateTime::try_from(now).unwrap_or_else(|_| ZonedDateTime::now())).fixed()
    }

    pub async fn find(&self, session: &Session) -> Result<Option<Mark>, SessionError> {
        for when in self.readings() {
            let selector = self.selector(when);
            if is_recent(when) {
                session.barrier().await?;
            }
            if let Some(mark) = session.find_mark(selector).await? {
                return Ok(Some(mark));
            }
        }
        Ok(None)
    }

    pub async fn resolve(&self, session: &Session) -> Result<Mark> {
        if let Some(mark) = self.find(session).await? {
            return Ok(mark);
        }
        let is_member = session.client().namespace().is_share() && session.client().role() != Role::Owner;
        let reason = match self.readings.as_deref() {
            Ok([When::Snapshot(_)]) if is_member => {
                "it is no time, and no snapshot from after you joined this share (see `kfs snapshot list --share PATH`)"
                    .to_owned()
            }
            Ok([.., When::Time(_)]) => "that time has expired or is before the start of history".to_owned(),
            Ok([When::Snapshot(_), ..]) => "it is neither a time nor a snapshot (see `kfs snapshot list`)".to_owned(),
            Ok(_) => "that version has expired or does not exist".to_owned(),
            Err(_) if self.text.starts_with(HOME_ID_PREFIX) => {
                "your history from before sharing has no such version of this path (see `kfs versions`)".to_owned()
            }
            Err(invalid) => invalid.to_string(),
        };
        let oldest = session.manage(HistoryRequest::Usage).await?.oldest;
        let text =
            format!("cannot use {:?}: {reason}. History is available from {} until now", self.text, local_time(oldest));
        Err(Error::new(Kind::Expired, text))
    }

    /// Lets a snapshot name also select `OWNER@NAME`, for use in a share of `owner`.
    pub fn in_share_of(mut self, owner: &UserName) -> Moment {
        if let Ok(readings) = &mut self.readings
            && let Some(When::Snapshot(name)) = readings.first()
        {
            let part = When::Snapshot(part_name(owner, name));
            readings.insert(1, part);
        }
        self
    }

    /// [`Moment::in_share_of`], if the client is in a share that its user owns.
    pub fn for_client(self, client: &Client) -> Moment {
        let is_owner = client.namespace().is_share() && client.role() == Role::Owner;
        if is_owner { self.in_share_of(&client.home().account().own_key().name) } else { self }
    }

    /// For a path in a share: what the text selects in the user's home. A plain id always belongs to the share.
    pub fn in_home(&self) -> Option<Moment> {
        match self.text.trim().strip_prefix(HOME_ID_PREFIX) {
            Some(id) => Some(Moment { text: self.text.clone(), ..Moment::from(format!("@{id}")) }),
            None => matches!(self.readings(), [When::Time(_) | When::Snapshot(_), ..]).then(|| self.clone()),
        }
    }

    /// The possible meanings of the text, in order of preference.
    pub fn readings(&self) -> &[When] {
        self.readings.as_deref().unwrap_or_default()
    }

    /// Converts a parsed time or name into the selector that the server resolves.
    ///
    /// A fresh `now` is the current tree. As a time, it would round down to an older mark after any later change.
    pub fn selector(&self, reading: &When) -> When {
        if self.is_now && is_recent(reading) { When::Now } else { reading.clone() }
    }

    /// Makes `now` an ordinary time, which selects the same mark whenever it is resolved.
    pub fn fixed(self) -> Moment {
        Moment { is_now: false, ..self }
    }

    fn parse(text: String, now: &ZonedDateTime) -> Moment {
        let as_phrase = || {
            let listed = DateTime::strptime(STATE_NAME_FORMAT, text.trim());
            let normal = listed.map_or_else(|_| phrase::normalize(&text), |local| local.to_string());
            match parse(&normal, now) {
                Ok(When::Snapshot(_)) | Err(Invalid::Syntax) => phrase::parse(&normal, now).map(When::Time),
                exact => exact,
            }
        };
        let readings = match parse(text.trim(), now) {
            Ok(name @ When::Snapshot(_)) => Ok([name].into_iter().chain(as_phrase()).collect()),
            Err(Invalid::Syntax) => as_phrase().map(|when| vec![when]),
            exact => exact.map(|when| vec![when]),
        };
        Moment { is_now: phrase::normalize(&text) == "now", text, readings }
    }
}

/// Whether changes from before that time may still be on their way to the server.
pub fn is_recent(when: &When) -> bool {
    matches!(when, When::Time(time) if Timestamp::now().as_second() - time.secs < RECENT_SECS)
}

/// Accepts a name for a new snapshot only if WHEN would select the snapshot with it.
pub fn snapshot_name(name: &str) -> Result<String, String> {
    if matches!(name, "." | "..") {
        return Err("a snapshot is a directory in .kfs-history, so it cannot be . or ..; choose another name".into());
    }
    match parse(name, &ZonedDateTime::now()) {
        Ok(When::Snapshot(name)) if !name.contains(PART_SEPARATOR) => Ok(name),
        _ => Err(format!(
            "a snapshot name has up to {} bytes of letters, digits and . _ - : + and must not look like a time; \
             for example daily-2026-12-01",
            Snapshot::MAX_NAME_BYTES
        )),
    }
}

/// The name that a snapshot of the owner's home has in each of the owner's shares.
pub fn part_name(owner: &UserName, snapshot: &str) -> String {
    let name = format!("{owner}{PART_SEPARATOR}{snapshot}");
    if name.len() <= Snapshot::MAX_NAME_BYTES {
        return name;
    }
    let hash = blake3::hash(name.as_bytes()).to_hex()[..16].to_owned();
    format!("{}{hash}", &name[..name.floor_char_boundary(Snapshot::MAX_NAME_BYTES - hash.len())])
}

pub fn version_id(mark: &Mark) -> String {
    match mark.id {
        MarkId::LEGACY => format!("@{}.{}.{}", mark.at.epoch.0, mark.at.offset, mark.at.index),
        MarkId(id) => format!("@{id}"),
    }
}

/// The name in `.kfs-history` of the state whose last change was at `time`. It is rounded up, to include that change.
/// A time that a clock change repeats has no name.
pub fn state_name(time: Time, zone: &TimeZone) -> Option<String> {
    let local = zone.to_datetime(Timestamp::from_second(time.secs + i64::from(time.nanos > 0)).ok()?);
    (!zone.to_ambiguous_timestamp(local).is_ambiguous()).then(|| local.strftime(STATE_NAME_FORMAT).to_string())
}

/// The id and time of a mark, for messages.
pub fn describe(mark: &Mark) -> String {
    let time = if mark.id == MarkId::LEGACY { "before the upgrade".to_owned() } else { local_time(mark.time) };
    format!("{} ({time})", version_id(mark))
}

/// RFC 3339 in local time. It has milliseconds, so a mark's time selects that mark.
pub fn local_time(time: Time) -> String {
    let Ok(at) = Timestamp::new(time.secs, time.nanos as i32) else { return format!("{} s after 1970", time.secs) };
    match TimeZone::system().to_offset(at) {
        offset if offset.seconds() == 0 => format!("{at:.3}"),
        offset => format!("{:.3}", at.display_with_offset(offset)),
    }
}

fn parse(text: &str, now: &ZonedDateTime) -> Result<When, Invalid> {
    if let Some(id) = text.strip_prefix('@') {
        return parse_id(id).ok_or(Invalid::Syntax);
    }
    let is_name_char = |c: char| c.is_alphanumeric() || "._-:+".contains(c) || c == PART_SEPARATOR;
    match parse_time(text, now) {
        Some(Ok(at)) if at > now.timestamp() => Err(Invalid::Future),
        Some(at) => Ok(When::Time(Time::from_nanos(at?.as_nanosecond()))),
        None if (1..=Snapshot::MAX_NAME_BYTES).contains(&text.len()) && text.chars().all(is_name_char) => {
            Ok(When::Snapshot(text.to_owned()))
        }
        None => Err(Invalid::Syntax),
    }
}

fn parse_id(id: &str) -> Option<When> {
    match id.split('.').collect::<Vec<_>>()[..] {
        [id] => Some(When::Mark(MarkId(id.parse().ok()?))),
        [epoch, offset, index] => {
            let (epoch, offset, index) = (Epoch(epoch.parse().ok()?), offset.parse().ok()?, index.parse().ok()?);
            Some(When::Legacy(Position { epoch, partition: 0, offset, index }))
        }
        _ => None,
    }
}

/// `None` unless the text has the form of a time. jiff's own parsers would also take names such as `20261201`.
fn parse_time(text: &str, now: &ZonedDateTime) -> Option<Result<Timestamp, Invalid>> {
    let ago = |span: SignedDuration| now.timestamp().checked_sub(span).ok().map(Ok);
    if let Some(at) = parse_with_offset(text) {
        return Some(Ok(at));
    }
    match (text, text.strip_suffix("ago")) {
        ("now", _) => ago(SignedDuration::ZERO),
        ("yesterday", _) => ago(SignedDuration::from_hours(24)),
        (_, Some(span)) => ago(humantime::parse_duration(span.trim()).ok()?.try_into().ok()?),
        _ => Some(match now.time_zone().to_ambiguous_timestamp(parse_local(text, now.date())?) {
            at if at.is_ambiguous() => Err(Invalid::ClockChange),
            // Only the end of the year 9999 is out of range.
            at => at.unambiguous().map_err(|_| Invalid::Future),
        }),
    }
}

fn parse_with_offset(text: &str) -> Option<Timestamp> {
    // `date -Ins` writes a decimal comma.
    let text = text.to_ascii_uppercase().replace(',', ".").replace("UTC", "Z").replace('Z', "+0000").replace('T', " ");
    ["%Y-%m-%d %H:%M:%S%.f %z", "%Y-%m-%d %H:%M:%S%.f %:z"]
        .iter()
        .find_map(|form| Timestamp::strptime(form, &text).ok())
}

fn parse_local(text: &str, today: Date) -> Option<DateTime> {
    let day = |text: &str| match text {
        "today" => Some(today),
        "yesterday" => today.yesterday().ok(),
        // With a shorter year, the order of the fields would be a guess.
        _ => Date::strptime("%Y-%m-%d", text).ok().filter(|_| text.find('-') == Some(4)),
    };
    let clock = |text: &str| ["%H:%M", "%H:%M:%S%.f"].iter().find_map(|form| civil::Time::strptime(form, text).ok());
    match text.split_once([' ', 'T']) {
        Some((date, time)) => Some(day(date)?.to_datetime(clock(time)?)),
        None => day(text).map(DateTime::from).or_else(|| Some(today.to_datetime(clock(text)?))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<When, Invalid> {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").expect("valid");
        parse(text, &"2026-12-02T16:00:00+01:00".parse::<Timestamp>().expect("valid").to_zoned_datetime(berlin))
    }

    #[test]
    fn times_are_local_or_relative() {
        for (text, utc) in [
            ("2026-12-01 14:30", "2026-12-01T13:30:00Z"),
            ("2026-12-01T14:30:05,000-02:00", "2026-12-01T16:30:05Z"),
            ("2026-12-01t14:30:05z", "2026-12-01T14:30:05Z"),
            ("2026-12-01 14:30:05 UTC", "2026-12-01T14:30:05Z"),
            ("2026-12-01 14:30:05.000000000 +0530", "2026-12-01T09:00:05Z"),
            ("2026-10-25T02:30:00+02:00", "2026-10-25T00:30:00Z"),
            ("2026-7-1T4:30:05", "2026-07-01T02:30:05Z"),
            ("2026-12-01", "2026-11-30T23:00:00Z"),
            ("9:15", "2026-12-02T08:15:00Z"),
            ("2h ago", "2026-12-02T13:00:00Z"),
            ("1 day 30 minutes ago", "2026-12-01T14:30:00Z"),
            ("yesterday", "2026-12-01T15:00:00Z"),
            ("yesterday 18:00", "2026-12-01T17:00:00Z"),
        ] {
            let secs = utc.parse::<Timestamp>().expect("valid").as_second();
            assert_eq!(parsed(text), Ok(When::Time(Time { secs, nanos: 0 })), "{text}");
        }
    }

    #[test]
    fn a_printed_time_selects_its_millisecond() {
        let printed = local_time(Time { secs: 1_780_000_000, nanos: 123_900_000 });
        assert_eq!(parsed(&printed), Ok(When::Time(Time { secs: 1_780_000_000, nanos: 123_000_000 })), "{printed}");
    }

    #[test]
    fn only_a_fresh_now_selects_the_current_tree() {
        let moment = |text: &str, hours: i64| {
            Moment::parse(text.into(), &ZonedDateTime::now().checked_add(SignedDuration::from_hours(hours)).unwrap())
        };
        let selectors = |moment: &Moment| Vec::from_iter(moment.readings().iter().map(|when| moment.selector(when)));
        assert_eq!(selectors(&moment("now", 1)), [When::Now]);
        assert_eq!(selectors(&moment("Now", 1)), [When::Snapshot("Now".into()), When::Now]);
        for time in [moment("now", -1), moment("now", 1).fixed(), moment("1s ago", 1)] {
            assert!(matches!(selectors(&time)[..], [When::Time(_)]), "{time:?}");
        }
    }

    #[test]
    fn a_listed_name_selects_a_time_at_or_just_after_its_change() {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").expect("valid");
        let time = |utc: &str, nanos| Time { secs: utc.parse::<Timestamp>().unwrap().as_second(), nanos };
        let name = state_name(time("2026-12-01T13:30:04Z", 1), &berlin).unwrap();
        assert_eq!(name, "2026-12-01_14-30-05");
        assert_eq!(state_name(time("2026-10-25T00:30:00Z", 0), &berlin), None);
        let now = "2026-12-02T00:00:00Z".parse::<Timestamp>().unwrap().to_zoned_datetime(berlin);
        let moment = Moment::parse(name.clone(), &now);
        assert_eq!(moment.readings(), [When::Snapshot(name), When::Time(time("2026-12-01T13:30:05Z", 0))]);
    }

    #[test]
    fn ids_names_and_bad_input_are_distinct() {
        assert_eq!(parsed("@42"), Ok(When::Mark(MarkId(42))));
        for name in ["v1", "chicago", "daily-2026-12-01", "20261201", "20261201T143000Z", "2026-12-01T14", "12"] {
            assert_eq!(parsed(name), Ok(When::Snapshot(name.into())));
        }
        assert_eq!(["16:01", "9999-12-31"].map(parsed), [Err(Invalid::Future), Err(Invalid::Future)]);
        for skipped_or_repeated in ["2026-03-29 02:30", "2026-10-25 02:30"] {
            assert_eq!(parsed(skipped_or_repeated), Err(Invalid::ClockChange));
        }
        for bad in ["", "@x", "01/02/2026", "01-02-03 10:00", "99999999999 years ago"] {
            assert_eq!(parsed(bad), Err(Invalid::Syntax), "{bad}");
        }
        assert!(snapshot_name("2020-12-01").is_err() && snapshot_name("now").is_err());
    }

    #[test]
    fn dots_name_no_new_snapshot_but_select_an_existing_one() {
        for name in [".", ".."] {
            assert!(snapshot_name(name).is_err());
            assert_eq!(parsed(name), Ok(When::Snapshot(name.into())));
        }
        assert!(snapshot_name("...").is_ok());
    }
}
