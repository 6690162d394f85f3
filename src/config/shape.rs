//! Value types of configuration keys, called shapes. A shape parses a key's text into a value, and prints the
//! value as text.
//!
//! A shape knows its bounds and can describe the valid values. Every error message therefore has the same form:
//! "must be EXPECTED, found FOUND". This module is pure.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use super::CoreId;
use super::Reservation;
use super::yaml::{YamlNode, YamlValue};

/// A value from a file, an environment variable or a flag, before a [`ValueShape`] has parsed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RawSetting {
    Empty,
    Text(String),
    /// A list of plain values, as the user wrote them.
    List(Vec<String>),
    /// The keys of a section with their values.
    Section(Vec<(String, RawSetting)>),
    /// An invalid list: some item is nested or empty. Only a description is kept, for use in error messages.
    Nested(&'static str),
}

impl RawSetting {
    pub fn of(node: &YamlNode) -> Self {
        match &node.value {
            YamlValue::Empty => Self::Empty,
            YamlValue::Text(text) => Self::Text(text.clone()),
            YamlValue::Section(entries) => Self::Section(
                entries.iter().map(|entry| (entry.key.clone(), Self::of(&entry.value))).collect(),
            ),
            YamlValue::List(items) => {
                let texts = items.iter().map(|item| match &item.value {
                    YamlValue::Text(text) => Some(text.clone()),
                    _ => None,
                });
                texts
                    .collect::<Option<Vec<_>>>()
                    .map_or(Self::Nested("a list with nested or empty items"), Self::List)
            }
        }
    }

    /// Reads the value of an environment variable or a flag. Blank text means no value.
    pub fn of_text(text: &str) -> Self {
        if text.trim().is_empty() { Self::Empty } else { Self::Text(text.into()) }
    }

    /// Describes this value for an error message. Long values are shortened so that the message stays on one line.
    pub fn describe(&self) -> String {
        match self {
            Self::Empty => "nothing".into(),
            Self::Text(text) => format!("`{}`", shorten(text)),
            Self::List(items) => format!("the list [{}]", shorten(&items.join(", "))),
            Self::Section(_) => "a section".into(),
            Self::Nested(what) => (*what).into(),
        }
    }

    /// Describes a secret value without showing it.
    pub fn describe_secret(&self) -> String {
        match self {
            Self::Text(text) => format!("{} bytes", text.trim().len()),
            Self::List(_) => "a list".into(),
            Self::Empty | Self::Section(_) | Self::Nested(_) => self.describe(),
        }
    }

    pub fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text.trim()),
            _ => None,
        }
    }

    /// Returns the items of a list. The list may also be given as text, such as `[a, b]` or `a,b`. Returns `None`
    /// if the value is missing, is a section, or is a nested list.
    pub fn items(&self) -> Option<Vec<&str>> {
        match self {
            Self::List(items) => Some(items.iter().map(|item| item.trim()).collect()),
            Self::Text(text) => {
                let text = text.trim();
                let list = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
                // `[::1]:1` and `[::1]:1,[::1]:2` begin with a bracket too, but end with a port.
                let inner = list.unwrap_or(text).trim();
                Some(if inner.is_empty() { Vec::new() } else { inner.split(',').map(str::trim).collect() })
            }
            Self::Empty | Self::Section(_) | Self::Nested(_) => None,
        }
    }
}

/// Returns at most 60 characters of `text`, on one line and without the credentials of a URL.
pub fn shorten(text: &str) -> String {
    let text = super::redact(text);
    let mut out: String = text.chars().take(60).map(|c| if c.is_control() { ' ' } else { c }).collect();
    if text.chars().nth(60).is_some() {
        out.push('…');
    }
    out
}

pub trait ValueShape {
    type Value;
    /// Describes the valid values. The text follows "must be" in an error message.
    fn expected(&self) -> String;
    /// Parses `raw`. Returns `None` if it has the wrong form or is out of bounds.
    fn read(&self, raw: &RawSetting) -> Option<Self::Value>;
    /// Describes a refused value. The text follows "found" in an error message.
    fn found(&self, raw: &RawSetting) -> String {
        raw.describe()
    }
    /// Returns the value as YAML on one line, which [`ValueShape::read`] accepts.
    fn show(&self, value: &Self::Value) -> String;
}

/// A boolean. Besides `true` and `false`, it accepts the spellings that are common in YAML 1.1 and in environment
/// variables.
pub struct BoolShape;

const TRUE: [&str; 5] = ["true", "yes", "y", "on", "1"];
pub const FALSE: [&str; 5] = ["false", "no", "n", "off", "0"];

/// Returns whether `text` is one of `words`, regardless of case.
pub fn is_one_of(text: &str, words: &[&str]) -> bool {
    words.iter().any(|word| word.eq_ignore_ascii_case(text))
}

impl ValueShape for BoolShape {
    type Value = bool;

    fn expected(&self) -> String {
        "true or false".into()
    }

    fn read(&self, raw: &RawSetting) -> Option<bool> {
        let text = raw.text()?;
        is_one_of(text, &TRUE).then_some(true).or_else(|| is_one_of(text, &FALSE).then_some(false))
    }

    fn show(&self, value: &bool) -> String {
        value.to_string()
    }
}

/// A whole number from `min` to `max`.
pub struct CountShape {
    pub what: &'static str,
    pub min: u32,
    pub max: u32,
}

impl ValueShape for CountShape {
    type Value = u32;

    fn expected(&self) -> String {
        format!("{} from {} to {}", self.what, self.min, self.max)
    }

    fn read(&self, raw: &RawSetting) -> Option<u32> {
        let text = raw.text()?;
        let plain = text.replace('_', "").parse().ok();
        let value = plain.or_else(|| read_scaled(text, &[], 1)?.try_into().ok())?;
        (self.min..=self.max).contains(&value).then_some(value)
    }

    fn show(&self, value: &u32) -> String {
        value.to_string()
    }
}

const SIZE_UNITS: [(&str, u64); 8] = [
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("kB", 1_000),
    ("KB", 1_000),
    ("B", 1),
];

/// A size in bytes, from `min` to `max` and divisible by `step`. It may be written with a unit, such as `MiB`.
pub struct SizeShape {
    pub min: u64,
    pub max: u64,
    pub step: u64,
}

impl ValueShape for SizeShape {
    type Value = u64;

    fn expected(&self) -> String {
        let step = if self.step > 1 {
            format!(" and a multiple of {}", show_size(self.step))
        } else {
            String::new()
        };
        format!("a size such as 64MiB, from {} to {}{step}", show_size(self.min), show_size(self.max))
    }

    fn read(&self, raw: &RawSetting) -> Option<u64> {
        let value = read_scaled(raw.text()?, &SIZE_UNITS, 1)?;
        ((self.min..=self.max).contains(&value) && value.is_multiple_of(self.step)).then_some(value)
    }

    fn show(&self, value: &u64) -> String {
        show_size(*value)
    }
}

/// Reads a size in a command's flag as one in the configuration.
pub fn parse_size(text: &str) -> Result<u64, &'static str> {
    read_scaled(text, &SIZE_UNITS, 1).ok_or("expected a size such as 64MiB")
}

/// Formats a size in the largest binary unit that gives a whole number. If no unit does, the result is the bare
/// number of bytes.
pub fn show_size(bytes: u64) -> String {
    for (unit, scale) in &SIZE_UNITS[..3] {
        if bytes >= *scale && bytes.is_multiple_of(*scale) {
            return format!("{}{unit}", bytes / scale);
        }
    }
    bytes.to_string()
}

const TIME_UNITS: [(&str, u64); 7] = [
    ("us", 1),
    ("ms", 1_000),
    ("min", 60_000_000),
    ("sec", 1_000_000),
    ("s", 1_000_000),
    ("h", 3_600_000_000),
    ("d", 86_400_000_000),
];

/// A duration. A number without a unit is read as milliseconds if the key's name ends with `_ms`, and as
/// microseconds if the name ends with `_us`.
pub struct DurationShape {
    pub unit: TimeUnit,
    pub min: Duration,
    pub max: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum TimeUnit {
    Ms,
    Us,
}

impl TimeUnit {
    fn micros(self) -> u64 {
        match self {
            Self::Ms => 1_000,
            Self::Us => 1,
        }
    }

    fn count(self, time: Duration) -> u64 {
        u64::try_from(time.as_micros()).unwrap_or(u64::MAX) / self.micros()
    }
}

impl ValueShape for DurationShape {
    type Value = Duration;

    fn expected(&self) -> String {
        let (name, with_unit) = match self.unit {
            TimeUnit::Ms => ("milliseconds", "5s"),
            TimeUnit::Us => ("microseconds", "20us"),
        };
        let (min, max) = (self.unit.count(self.min), self.unit.count(self.max));
        format!("{name} from {min} to {max} (or with a unit, such as {with_unit})")
    }

    fn read(&self, raw: &RawSetting) -> Option<Duration> {
        let micros = read_scaled(raw.text()?, &TIME_UNITS, self.unit.micros())?;
        let time = Duration::from_micros(micros);
        let whole = micros.is_multiple_of(self.unit.micros());
        (whole && (self.min..=self.max).contains(&time)).then_some(time)
    }

    fn show(&self, value: &Duration) -> String {
        self.unit.count(*value).to_string()
    }
}

/// Parses a number with an optional unit, such as `12`, `12MiB`, `1.5 GiB` or `1_000`. The number is multiplied by
/// the unit's factor, or by `bare` if there is no unit. Returns `None` if the result overflows or is not a whole
/// number.
///
/// Exponents are accepted too, because Helm writes large numbers as `2.68435456e+08`.
fn read_scaled(text: &str, units: &[(&str, u64)], bare: u64) -> Option<u64> {
    let digits = text.find(|c: char| !(c.is_ascii_digit() || c == '_' || c == '.')).unwrap_or(text.len());
    let (number, rest) = text.split_at(digits);
    let (exponent, unit) = match rest.strip_prefix(['e', 'E']) {
        Some(exponent) => (exponent.parse::<u32>().ok()?, ""),
        None => (0, rest),
    };
    let scale = match unit.trim() {
        "" => bare,
        unit => units.iter().find(|(name, _)| *name == unit)?.1,
    };
    let number = number.replace('_', "");
    let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
    if whole.is_empty() || (number.contains('.') && fraction.is_empty()) {
        return None;
    }
    let power = |exponent| 10u128.checked_pow(exponent);
    let digits = format!("{whole}{fraction}").parse::<u128>().ok()?;
    let scaled = digits.checked_mul(u128::from(scale))?.checked_mul(power(exponent)?)?;
    let denominator = power(u32::try_from(fraction.len()).ok()?)?;
    scaled.is_multiple_of(denominator).then(|| u64::try_from(scaled / denominator).ok())?
}

/// An enum whose values are written as words.
pub trait Keywords: Copy + PartialEq + 'static {
    const ALL: &'static [(&'static str, Self)];

    fn word(self) -> &'static str {
        Self::ALL.iter().find(|(_, value)| *value == self).map_or("?", |(word, _)| word)
    }
}

/// A variant of the enum `T`, written as one of its [`Keywords`].
pub struct OneOf<T>(pub std::marker::PhantomData<T>);

impl<T: Keywords> ValueShape for OneOf<T> {
    type Value = T;

    fn expected(&self) -> String {
        let words: Vec<String> = T::ALL.iter().map(|(word, _)| format!("`{word}`")).collect();
        words.join(" or ")
    }

    fn read(&self, raw: &RawSetting) -> Option<T> {
        // YAML 1.1 tools, such as Helm, read `on` and `off` as booleans and write them back as `true` and `false`.
        let text = match BoolShape.read(raw) {
            Some(true) => "on",
            Some(false) => "off",
            None => raw.text()?,
        };
        T::ALL.iter().find(|(word, _)| word.eq_ignore_ascii_case(text)).map(|(_, value)| *value)
    }

    fn show(&self, value: &T) -> String {
        value.word().into()
    }
}

/// The IP address and port that a listener binds. The only host name accepted is `localhost`, because nothing is
/// resolved before the node starts. A port alone, such as `:9092`, means every IPv4 address of the host.
pub struct Addr;

impl ValueShape for Addr {
    type Value = SocketAddr;

    fn expected(&self) -> String {
        "an IP address and port such as 127.0.0.1:9092".into()
    }

    fn read(&self, raw: &RawSetting) -> Option<SocketAddr> {
        let text = raw.text()?;
        let addr: SocketAddr = match text.rsplit_once(':')? {
            ("", port) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, port.parse().ok()?)),
            ("localhost", port) => SocketAddr::from((Ipv4Addr::LOCALHOST, port.parse().ok()?)),
            _ => text.parse().ok()?,
        };
        (addr.port() != 0).then_some(addr)
    }

    fn found(&self, raw: &RawSetting) -> String {
        match raw.text().is_some_and(|text| text.ends_with(":0")) {
            true => format!("{} (port 0 is not accepted: choose a free one from 1 to 65535)", raw.describe()),
            false => raw.describe(),
        }
    }

    fn show(&self, value: &SocketAddr) -> String {
        quote(&value.to_string())
    }
}

pub use highwater_base::HostPort;

pub struct AdvertisedShape;

impl ValueShape for AdvertisedShape {
    type Value = HostPort;

    fn expected(&self) -> String {
        "a host and port such as broker1.example:9092".into()
    }

    fn read(&self, raw: &RawSetting) -> Option<HostPort> {
        HostPort::parse(raw.text()?)
    }

    fn show(&self, value: &HostPort) -> String {
        quote(&value.to_string())
    }
}

/// Host names without ports, as a list or as comma-separated text. May be empty.
pub struct HostNames;

impl ValueShape for HostNames {
    type Value = Vec<String>;

    fn expected(&self) -> String {
        "a list of host names without ports, such as [n1.example, n1]".into()
    }

    fn read(&self, raw: &RawSetting) -> Option<Vec<String>> {
        let name =
            |item: &str| Some(HostPort::parse(&format!("{item}:1")).filter(|_| !item.contains(':'))?.host);
        raw.items()?.into_iter().map(name).collect()
    }

    fn show(&self, value: &Vec<String>) -> String {
        format!("[{}]", value.iter().map(|name| quote(name)).collect::<Vec<_>>().join(", "))
    }
}

/// Distinct `host:port` addresses, as a list or as comma-separated text. The list may be empty.
pub struct HostPorts {
    pub what: &'static str,
    pub count_max: usize,
}

impl ValueShape for HostPorts {
    type Value = Vec<HostPort>;

    fn expected(&self) -> String {
        format!(
            "a list of up to {} different {} such as [n1.example:9093, 10.0.0.2:9093]",
            self.count_max, self.what
        )
    }

    fn read(&self, raw: &RawSetting) -> Option<Vec<HostPort>> {
        let items = raw.items()?;
        if items.len() > self.count_max {
            return None;
        }
        let mut hosts: Vec<HostPort> = Vec::with_capacity(items.len());
        for item in items {
            let host = HostPort::parse(&item.to_ascii_lowercase())?;
            if hosts.contains(&host) {
                return None;
            }
            hosts.push(host);
        }
        Some(hosts)
    }

    fn show(&self, value: &Vec<HostPort>) -> String {
        // Hosts are quoted, because the bracket of an IPv6 address would open a list.
        let hosts: Vec<String> = value.iter().map(|host| quote(&host.to_string())).collect();
        format!("[{}]", hosts.join(", "))
    }
}

/// The shards that are kept for chosen topics or partitions.
pub struct ReservationsShape;

impl ValueShape for ReservationsShape {
    type Value = Vec<Reservation>;

    fn expected(&self) -> String {
        "a list of topics or partitions with their shards, such as [\"orders=2-3\", \"quotes:0=4\"]".into()
    }

    fn read(&self, raw: &RawSetting) -> Option<Vec<Reservation>> {
        raw.items()?.iter().map(|item| item.parse().ok()).collect()
    }

    fn show(&self, value: &Vec<Reservation>) -> String {
        let all: Vec<String> = value.iter().map(|one| quote(&one.to_string())).collect();
        format!("[{}]", all.join(", "))
    }
}

/// A path in the file system. A relative path is resolved against the initial working directory.
pub struct FilePath;

impl ValueShape for FilePath {
    type Value = PathBuf;

    fn expected(&self) -> String {
        "a path".into()
    }

    fn read(&self, raw: &RawSetting) -> Option<PathBuf> {
        raw.text().filter(|text| !text.is_empty() && !text.contains('\0')).map(PathBuf::from)
    }

    fn show(&self, value: &PathBuf) -> String {
        quote(&value.to_string_lossy())
    }
}

/// A text of bounded length without control characters.
pub struct TextShape {
    pub what: &'static str,
    pub len_max: usize,
}

impl ValueShape for TextShape {
    type Value = String;

    fn expected(&self) -> String {
        format!("{} of 1 to {} bytes", self.what, self.len_max)
    }

    fn read(&self, raw: &RawSetting) -> Option<String> {
        let text = raw.text()?;
        let fits = !text.is_empty() && text.len() <= self.len_max && !text.chars().any(char::is_control);
        fits.then(|| text.to_owned())
    }

    fn show(&self, value: &String) -> String {
        quote(value)
    }
}

/// A parser for an optional setting, written as `Or(keyword, parser)`.
///
/// The keyword and the empty value both parse as `None`. All other values go to the inner parser.
pub struct Or<S>(pub &'static str, pub S);

impl<S: ValueShape> ValueShape for Or<S> {
    type Value = Option<S::Value>;

    fn expected(&self) -> String {
        format!("`{}` or {}", self.0, self.1.expected())
    }

    fn read(&self, raw: &RawSetting) -> Option<Option<S::Value>> {
        if *raw == RawSetting::Empty || raw.text().is_some_and(|text| text.eq_ignore_ascii_case(self.0)) {
            return Some(None);
        }
        self.1.read(raw).map(Some)
    }

    fn found(&self, raw: &RawSetting) -> String {
        self.1.found(raw)
    }

    fn show(&self, value: &Option<S::Value>) -> String {
        value.as_ref().map_or_else(|| self.0.into(), |value| self.1.show(value))
    }
}

/// An ordered list of CPU cores, written as `[1, 2]`, `1,2` or `1-3,6`. It has at least one core, and none above
/// [`CoreId::MAX`].
pub struct CoreList;

impl ValueShape for CoreList {
    type Value = Vec<CoreId>;

    fn expected(&self) -> String {
        "a list of core numbers such as [1, 2]".into()
    }

    fn read(&self, raw: &RawSetting) -> Option<Vec<CoreId>> {
        let cores = super::cores::parse_cores(&raw.items()?.join(","))?;
        (!cores.is_empty()).then_some(cores)
    }

    fn show(&self, value: &Vec<CoreId>) -> String {
        let cores: Vec<String> = value.iter().map(ToString::to_string).collect();
        format!("[{}]", cores.join(", "))
    }
}

/// A parser for a setting that holds a single CPU core id.
pub struct OneCore;

impl ValueShape for OneCore {
    type Value = CoreId;

    fn expected(&self) -> String {
        "a core number".into()
    }

    fn read(&self, raw: &RawSetting) -> Option<CoreId> {
        raw.text()?.parse().ok().filter(|core| *core <= CoreId::MAX.0).map(CoreId)
    }

    fn show(&self, value: &CoreId) -> String {
        value.to_string()
    }
}

/// Formats `text` as a YAML scalar. Quotes are omitted if the text is unambiguous without them.
pub fn quote(text: &str) -> String {
    let bare =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '/' | '_' | '-' | '+' | '=' | ':' | ',');
    let starts_plainly =
        text.starts_with(|c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '/' | '_'));
    if starts_plainly && text.chars().all(bare) && !text.ends_with(':') && !text.eq_ignore_ascii_case("null")
    {
        return text.into();
    }
    if !text.chars().any(char::is_control) {
        return format!("'{}'", text.replace('\'', "''"));
    }
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            c if c.is_control() => out.push_str(&format!("\\u{:04x}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> RawSetting {
        RawSetting::Text(text.into())
    }

    #[test]
    fn sizes_take_units_and_keep_their_bounds() {
        let size = SizeShape { min: 4096, max: 1 << 40, step: 4096 };
        assert_eq!(size.read(&text("64MiB")), Some(64 << 20));
        assert_eq!(size.read(&text("1.5 GiB")), Some(3 << 29));
        assert_eq!(size.read(&text("8192")), Some(8192));
        assert_eq!(size.read(&text("1_048_576")), Some(1 << 20));
        assert_eq!(size.read(&text("2.68435456e+08")), Some(256 << 20));
        for bad in [
            "4095",
            "5000",
            "64mib",
            "MiB",
            "-1",
            "1e6",
            "1..5MiB",
            "5.",
            "99999999999999GiB",
            "",
            "0.3KiB",
            "1e99",
            "1e-1",
        ] {
            assert_eq!(size.read(&text(bad)), None, "{bad:?}");
        }
        assert_eq!(size.show(&(64 << 20)), "64MiB");
        assert_eq!(size.show(&5000), "5000");
    }

    #[test]
    fn booleans_are_read_as_tools_and_people_write_them() {
        for (words, want) in [
            (&["true", "True", "TRUE", "yes", "Y", "On", "1"][..], Some(true)),
            (&["false", "False", "FALSE", "No", "n", "off", "0"], Some(false)),
            (&["", "2", "t", "maybe", "truee"], None),
        ] {
            for word in words {
                assert_eq!(BoolShape.read(&text(word)), want, "{word:?}");
            }
        }
    }

    #[test]
    fn times_count_in_the_unit_of_their_key() {
        let time = DurationShape {
            unit: TimeUnit::Ms,
            min: Duration::from_millis(1),
            max: Duration::from_secs(3600),
        };
        assert_eq!(time.read(&text("250")), Some(Duration::from_millis(250)));
        assert_eq!(time.read(&text("1.5s")), Some(Duration::from_millis(1500)));
        assert_eq!(time.read(&text("10min")), Some(Duration::from_secs(600)));
        assert_eq!(time.read(&text("0")), None);
        assert_eq!(time.read(&text("100us")), None, "a fraction of a millisecond cannot be kept");
        assert_eq!(time.read(&text("2h")), None);
        assert_eq!(time.show(&Duration::from_secs(2)), "2000");
    }

    #[test]
    fn core_lists_take_lists_ranges_and_brackets() {
        let want = vec![CoreId(1), CoreId(2), CoreId(3)];
        for raw in [
            RawSetting::List(vec!["1".into(), "2".into(), "3".into()]),
            text("1,2,3"),
            text("1-3"),
            text("[1, 2, 3]"),
        ] {
            assert_eq!(CoreList.read(&raw), Some(want.clone()), "{raw:?}");
        }
        for bad in ["", "a", "3-1", "1-", "-1", "1,,2", "0-4294967295", "99999", "[1"] {
            assert_eq!(CoreList.read(&text(bad)), None, "{bad:?}");
        }
        assert_eq!(CoreList.read(&RawSetting::List(vec![])), None);
    }

    #[test]
    fn listeners_bind_addresses_localhost_or_all() {
        let read = |input: &str| Addr.read(&text(input)).map(|addr| addr.to_string());
        for (input, addr) in [
            ("10.0.0.1:9092", "10.0.0.1:9092"),
            ("[::]:9092", "[::]:9092"),
            ("localhost:9092", "127.0.0.1:9092"),
            (":9092", "0.0.0.0:9092"),
        ] {
            assert_eq!(read(input).as_deref(), Some(addr), "{input}");
        }
        for bad in ["9092", ":", ":0", "localhost", "localhost:x", "example.com:9092", "::9092"] {
            assert_eq!(read(bad), None, "{bad}");
        }
    }

    #[test]
    fn hosts_are_names_or_addresses_with_a_port() {
        for (input, host) in [("a.b-c:1", "a.b-c"), ("10.0.0.1:9092", "10.0.0.1"), ("[::1]:9092", "::1")] {
            let parsed = HostPort::parse(input).unwrap();
            assert_eq!((parsed.host.as_str(), parsed.to_string().as_str()), (host, input));
        }
        for bad in ["a", "a:", ":1", "a:0", "a:70000", "a b:1", "::1:9092", "[x]:1", "http://a:1"] {
            assert_eq!(HostPort::parse(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn quoted_text_comes_back_from_yaml() {
        for original in [
            "plain",
            "./a/b",
            "a: b",
            "it's",
            "# no",
            "null",
            "tab\there",
            "",
            "-",
            "- x",
            "[a",
            "127.0.0.1:1",
            "x:",
        ] {
            let node = crate::yaml::parse(&format!("k: {}\n", quote(original))).unwrap();
            let crate::yaml::YamlValue::Section(entries) = node.value else { panic!("{original:?}") };
            let value = &entries[0].value.value;
            assert_eq!(*value, crate::yaml::YamlValue::Text(original.into()), "{original:?}");
        }
    }

    #[test]
    fn messages_are_cut_to_one_line() {
        assert_eq!(shorten(&"x".repeat(100)).chars().count(), 61);
        assert_eq!(shorten("a\nb"), "a b");
    }
}
