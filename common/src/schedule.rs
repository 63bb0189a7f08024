//! Times at which a pipeline runs by itself, in the five fields of cron.

/// When a pipeline runs by itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    pub times: Times,
    /// Such as `Europe/Oslo`; None for the time of the machine.
    pub time_zone: Option<String>,
}

/// Times such as `0 6 * * MON-FRI`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Times {
    /// The fields with numbers only, which every cron reads.
    text: String,
    /// A set of bits for each field.
    sets: [u64; 5],
    /// One of day and weekday is enough. As in cron, this is so if neither begins with `*`.
    is_either_day: bool,
}

struct Field {
    name: &'static str,
    least: u32,
    most: u32,
    /// Names of the numbers from `least` on.
    names: &'static [&'static str],
}

const MONTHS: &[&str] =
    &["JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC"];
const WEEKDAYS: &[&str] = &["SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT"];

const FIELDS: [Field; 5] = [
    Field { name: "minute", least: 0, most: 59, names: &[] },
    Field { name: "hour", least: 0, most: 23, names: &[] },
    Field { name: "day", least: 1, most: 31, names: &[] },
    Field { name: "month", least: 1, most: 12, names: MONTHS },
    // Sunday is 0 and 7.
    Field { name: "weekday", least: 0, most: 7, names: WEEKDAYS },
];

const SHORTHANDS: [(&str, &str); 6] = [
    ("@hourly", "0 * * * *"),
    ("@daily", "0 0 * * *"),
    ("@weekly", "0 0 * * 0"),
    ("@monthly", "0 0 1 * *"),
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
];

/// The most days of each month.
const LENGTHS: [u32; 12] = [31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31];

impl Times {
    /// Reads five fields, or a shorthand such as `@daily`. The error is a sentence without an end.
    pub fn parse(text: &str) -> Result<Times, String> {
        let fields = SHORTHANDS.iter().find(|(name, _)| *name == text.trim());
        let words: Vec<&str> =
            fields.map_or(text, |(_, fields)| fields).split_ascii_whitespace().collect();
        if words.len() != FIELDS.len() {
            let found = words.len();
            return Err(format!(
                "a schedule has 5 fields: minute, hour, day, month, weekday; found {found}"
            ));
        }
        let (mut sets, mut plain) = ([0; 5], String::new());
        for ((field, word), set) in FIELDS.iter().zip(&words).zip(&mut sets) {
            plain.push_str(if plain.is_empty() { "" } else { " " });
            *set = field.read(word, &mut plain)?;
        }
        let [.., weekdays] = &mut sets;
        *weekdays = (*weekdays | *weekdays >> 7) & 0b111_1111;
        let is_either_day = !words[2].starts_with('*') && !words[4].starts_with('*');
        let times = Times { text: plain, sets, is_either_day };
        let happens = |month: u32| {
            (1..=LENGTHS[month as usize - 1])
                .any(|day| (0..7).any(|weekday| times.fits_day(month, day, weekday)))
        };
        match (1..=12).any(happens) {
            true => Ok(times),
            false => Err("no month in it has such a day".to_owned()),
        }
    }

    /// The fields for a crontab.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// The same fields for a cron to which Sunday is only 0, such as that of Argo.
    pub fn with_sunday_as_zero(&self) -> String {
        let (others, weekdays) = self.text.rsplit_once(' ').unwrap_or_default();
        let one = |item: &str| {
            let has_seven = item.split('/').next().is_some_and(|range| range.ends_with('7'));
            match FIELDS[4].read(item, &mut String::new()) {
                Ok(set) if has_seven => {
                    let days = (0..7).filter(|day| has(set | set >> 7, *day));
                    days.map(|day| day.to_string()).collect::<Vec<_>>().join(",")
                }
                _ => item.to_owned(),
            }
        };
        format!("{others} {}", weekdays.split(',').map(one).collect::<Vec<_>>().join(","))
    }

    /// Whether there are times on this day; Sunday is 0.
    pub fn fits_day(&self, month: u32, day: u32, weekday: u32) -> bool {
        let [_, _, days, months, weekdays] = self.sets;
        let (by_day, by_weekday) = (has(days, day), has(weekdays, weekday));
        let fits = if self.is_either_day { by_day || by_weekday } else { by_day && by_weekday };
        fits && has(months, month)
    }

    /// The times of a day that fits, as hours and minutes.
    pub fn of_day(&self) -> impl Iterator<Item = (u32, u32)> {
        let [minutes, hours, ..] = self.sets;
        let hours = (0..24).filter(move |hour| has(hours, *hour));
        hours.flat_map(move |hour| {
            (0..60).filter(move |minute| has(minutes, *minute)).map(move |minute| (hour, minute))
        })
    }

    /// The same times for `OnCalendar` of systemd, in which all parts of an expression have to fit.
    pub fn calendars(&self) -> Vec<String> {
        let [minutes, hours, days, months, weekdays] = self.sets;
        let number = |number: u32| format!("{number:02}");
        let time =
            format!("{}:{}:00", spell(hours, 0..=23, number), spell(minutes, 0..=59, number));
        let one = |days: u64, weekdays: u64| {
            let weekday = |day: u32| {
                let name = WEEKDAYS[day as usize];
                format!("{}{}", &name[..1], name[1..].to_lowercase())
            };
            let weekdays = match spell(weekdays, 0..=6, weekday) {
                all if all == "*" => String::new(),
                some => some + " ",
            };
            let (days, months) = (spell(days, 1..=31, number), spell(months, 1..=12, number));
            format!("{weekdays}*-{months}-{days} {time}")
        };
        match self.is_either_day {
            true => vec![one(days, u64::MAX), one(u64::MAX, weekdays)],
            false => vec![one(days, weekdays)],
        }
    }
}

fn has(set: u64, number: u32) -> bool {
    set >> number & 1 == 1
}

/// Writes a set as systemd does: `*`, or numbers and ranges such as `Mon..Fri`.
fn spell(set: u64, all: std::ops::RangeInclusive<u32>, name: impl Fn(u32) -> String) -> String {
    if all.clone().all(|number| has(set, number)) {
        return "*".to_owned();
    }
    let (mut text, most, mut rest) = (String::new(), *all.end(), all);
    while let Some(first) = rest.next() {
        if !has(set, first) {
            continue;
        }
        let mut last = first;
        while last < most && has(set, last + 1) {
            last += 1;
            rest.next();
        }
        text.push_str(if text.is_empty() { "" } else { "," });
        text.push_str(&name(first));
        if last > first {
            text.push_str(if last == first + 1 { "," } else { ".." });
            text.push_str(&name(last));
        }
    }
    text
}

impl Field {
    /// Reads `*`, `2`, `2-5`, `*/10` or a list of these, and writes them with numbers.
    fn read(&self, word: &str, plain: &mut String) -> Result<u64, String> {
        let mut set = 0;
        for (place, item) in word.split(',').enumerate() {
            let (range, step) = match item.split_once('/') {
                Some((range, step)) => (range, Some(self.step(step)?)),
                None => (item, None),
            };
            let most = if self.names == WEEKDAYS { 6 } else { self.most };
            let (first, last) = match range.split_once('-') {
                _ if range == "*" => (self.least, most),
                Some((first, last)) => (self.number(first)?, self.number(last)?),
                None => {
                    let first = self.number(range)?;
                    (first, if step.is_some() { most } else { first })
                }
            };
            if first > last {
                return Err(format!("`{range}` goes backwards; write it as two ranges"));
            }
            let numbers = (first..=last).step_by(step.unwrap_or(1));
            set |= numbers.fold(0, |set, number| set | 1 << number);
            plain.push_str(if place == 0 { "" } else { "," });
            *plain += &match (range, first == last) {
                ("*", _) => "*".to_owned(),
                (_, true) => first.to_string(),
                (_, false) => format!("{first}-{last}"),
            };
            *plain += &step.map_or_else(String::new, |step| format!("/{step}"));
        }
        Ok(set)
    }

    fn number(&self, text: &str) -> Result<u32, String> {
        let named = self.names.iter().position(|name| name.eq_ignore_ascii_case(text));
        let named = named.map(|place| place as u32 + self.least);
        let is_number = text.bytes().all(|byte| byte.is_ascii_digit());
        let number = named.or_else(|| text.parse().ok().filter(|_| is_number));
        number.filter(|number| (self.least..=self.most).contains(number)).ok_or_else(|| {
            let Field { name, least, most, .. } = self;
            let names = match self.names {
                [first, .., last] => format!(", or {first} to {last}"),
                _ => String::new(),
            };
            format!("`{text}` is no {name}: {least} to {most}{names}")
        })
    }

    fn step(&self, text: &str) -> Result<usize, String> {
        let step = text.parse().ok().filter(|step| (1..=self.most as usize).contains(step));
        step.ok_or_else(|| format!("`/{text}` is no step for the {}", self.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_become_those_of_crontabs_and_of_systemd() {
        #[track_caller]
        fn check(text: &str, plain: &str, calendars: &[&str]) {
            let times = Times::parse(text).expect("it is sound");
            assert_eq!(times.as_str(), plain);
            assert_eq!(times.calendars(), calendars);
        }
        check("0 6 * * MON-FRI", "0 6 * * 1-5", &["Mon..Fri *-*-* 06:00:00"]);
        check("@weekly", "0 0 * * 0", &["Sun *-*-* 00:00:00"]);
        check("*/20 8-10,12 * * *", "*/20 8-10,12 * * *", &["*-*-* 08..10,12:00,20,40:00"]);
        check("5/30 * 1 jan,Feb *", "5-59/30 * 1 1,2 *", &["*-01,02-01 *:05,35:00"]);
        check("0 0 1 * 5-7", "0 0 1 * 5-7", &["*-*-01 00:00:00", "Sun,Fri,Sat *-*-* 00:00:00"]);
        check("0 0 */10 * 1", "0 0 */10 * 1", &["Mon *-*-01,11,21,31 00:00:00"]);
    }

    #[test]
    fn a_schedule_that_cannot_be_meant_is_refused() {
        #[track_caller]
        fn check(text: &str, expected: &str) {
            let fault = Times::parse(text).expect_err("it is refused");
            assert!(fault.contains(expected), "{text}: {fault}");
        }
        check("6 * * MON", "found 4");
        check("60 * * * *", "`60` is no minute: 0 to 59");
        check("0 6 * * MONDAY", "`MONDAY` is no weekday: 0 to 7, or SUN to SAT");
        check("0 6 * * FRI-MON", "goes backwards");
        check("*/0 * * * *", "`/0` is no step for the minute");
        check("0 0 +1 * *", "`+1` is no day");
        check("0 0 30,31 2 *", "no month in it has such a day");
        check("@reboot", "found 1");
    }

    #[test]
    fn either_day_is_enough_unless_one_field_begins_with_a_star() {
        // The 13th of August 2027 is a Friday, the 13th of September a Monday.
        let fits = |text, month, day, weekday| {
            Times::parse(text).expect("it is sound").fits_day(month, day, weekday)
        };
        assert!(fits("0 0 13 * FRI", 8, 13, 5) && fits("0 0 13 * FRI", 9, 13, 1));
        assert!(fits("0 0 13 * FRI", 8, 20, 5) && !fits("0 0 13 * FRI", 8, 21, 6));
        assert!(!fits("0 0 */2 * FRI", 9, 13, 1) && fits("0 0 */2 * FRI", 8, 13, 5));
        assert!(fits("0 0 * * 7", 8, 15, 0) && !fits("0 0 * 9 *", 8, 15, 0));
    }
}
