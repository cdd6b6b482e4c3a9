//! Reads the parameters in paths and query strings.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::str::FromStr;
use std::time::{Duration, Instant, SystemTime};

use d3b::json::Integers;
use d3b::{ApiError, DatabaseName, Slot, parse_duration};
use percent_encoding::percent_decode_str;

use crate::encode::Rows;
use crate::server::error::bad_request;
use d3b::time;
use d3b_replica::{Level, ReadOptions};

/// The default timeout of a request.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The longest timeout that a request may ask for.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// How many bytes of values a result may have that is collected in memory.
pub(crate) const RESULT_BYTES_MAX: u64 = 64 << 20;

fn decode(segment: &str) -> Result<Cow<'_, str>, ApiError> {
    if !segment.bytes().any(|byte| byte == b'%') {
        return Ok(segment.into());
    }
    let text = percent_decode_str(segment).decode_utf8();
    text.map_err(|_| bad_request(format!("the path segment {segment:?} is not percent-encoded UTF-8")))
}

/// The same for a part of a query string. As in HTML forms, `+` is a space.
fn decode_form(text: &str) -> Result<String, ApiError> {
    let spaced = if text.bytes().any(|byte| byte == b'+') { text.replace('+', " ").into() } else { Cow::from(text) };
    Ok(decode(&spaced)?.into_owned())
}

/// Reads a segment of a path.
pub(crate) fn segment<T: FromStr<Err: Display>>(segment: &str) -> Result<T, ApiError> {
    decode(segment)?.parse().map_err(|error: T::Err| bad_request(error.to_string()))
}

/// The database that a segment of a path names.
pub(crate) fn database(name: &str) -> Result<DatabaseName, ApiError> {
    segment(name)
}

/// The parameters of a query string. The table of the routes says which ones an operation has.
#[derive(Debug, Default)]
pub(crate) struct Parameters {
    pairs: Vec<(String, String)>,
}

impl Parameters {
    pub(crate) fn parse(query: &str) -> Result<Parameters, ApiError> {
        let mut pairs: Vec<(String, String)> = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode_form(name)?;
            let value = decode_form(value)?;
            if pairs.iter().any(|(known, _)| *known == name) {
                return Err(bad_request(format!("the parameter {name:?} is given twice")));
            }
            pairs.push((name, value));
        }
        Ok(Parameters { pairs })
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.pairs.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn text(&self, name: &str) -> Option<String> {
        self.get(name).map(str::to_owned)
    }

    /// The parameters such as `name[1]`, by what stands in their brackets.
    pub(crate) fn indexed(&self, name: &str) -> BTreeMap<String, String> {
        let index = |full: &str| Some(full.strip_prefix(name)?.strip_prefix('[')?.strip_suffix(']')?.to_owned());
        self.pairs.iter().filter_map(|(full, value)| Some((index(full)?, value.clone()))).collect()
    }

    /// Reads `limit`, the size of a page.
    pub(crate) fn limit(&self, limit_max: u32) -> Result<Option<u32>, ApiError> {
        let Some(limit) = self.number("limit")? else { return Ok(None) };
        let limit = u32::try_from(limit).ok().filter(|limit| (1..=limit_max).contains(limit));
        limit.map(Some).ok_or_else(|| bad_request(format!("limit must be between 1 and {limit_max}")))
    }

    /// Reads a boolean parameter. Without a value it is true.
    pub(crate) fn flag(&self, name: &str) -> Result<bool, ApiError> {
        match self.get(name) {
            None | Some("false" | "0") => Ok(false),
            Some("" | "true" | "1") => Ok(true),
            Some(other) => Err(bad_request(format!("{name} must be true or false, not {other:?}"))),
        }
    }

    pub(crate) fn number(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.text(name) else { return Ok(None) };
        let number = text.parse().map_err(|_| bad_request(format!("{name} must be a whole number, not {text:?}")))?;
        Ok(Some(number))
    }

    fn duration(&self, name: &str) -> Result<Option<Duration>, ApiError> {
        let Some(text) = self.text(name) else { return Ok(None) };
        let problem = || bad_request(format!("{name} must be a duration such as 500ms, 5s or 2m, not {text:?}"));
        parse_duration(&text).map(Some).ok_or_else(problem)
    }

    /// Reads a moment: a time in RFC 3339, or how long ago it was. Returns milliseconds since 1970.
    pub(crate) fn moment(&self, name: &str) -> Result<Option<u64>, ApiError> {
        let Some(text) = self.text(name) else { return Ok(None) };
        let ago = parse_duration(&text).and_then(|ago| SystemTime::now().checked_sub(ago)).map(time::milliseconds);
        ago.or_else(|| time::parse(&text)).map(Some).ok_or_else(|| {
            bad_request(format!("{name} must be a time such as 2026-11-24T08:15:00Z or 12h, not {text:?}"))
        })
    }

    pub(crate) fn timeout(&self) -> Result<Timeout, ApiError> {
        let told = self.duration("timeout")?;
        if told.is_some_and(|told| told.is_zero() || told > TIMEOUT_MAX) {
            return Err(bad_request(format!("timeout must be above zero, and at most {} s", TIMEOUT_MAX.as_secs())));
        }
        Ok(Timeout(told))
    }

    /// Reads `level`, `slot` and `max_staleness`. `None` if none of them is given.
    pub(crate) fn level(&self) -> Result<Option<Level>, ApiError> {
        let slot = self.number("slot")?;
        let max_staleness = self.duration("max_staleness")?;
        match (self.get("level"), slot, max_staleness) {
            (None, None, None) => Ok(None),
            (Some("linearizable"), None, None) => Ok(Some(Level::Linearizable)),
            (Some("stale"), None, max_staleness) => Ok(Some(Level::Stale { max_staleness })),
            (Some("at-least"), Some(slot), None) => Ok(Some(Level::AtLeast(Slot(slot)))),
            (Some("at-least"), None, _) => {
                Err(bad_request("level=at-least needs slot=, the value of an earlier D3b-Slot header"))
            }
            (Some("linearizable" | "stale" | "at-least") | None, _, _) => {
                Err(bad_request("slot belongs to level=at-least, and max_staleness to level=stale"))
            }
            (Some(other), _, _) => {
                Err(bad_request(format!("level must be linearizable, stale or at-least, not {other:?}")))
            }
        }
    }

    /// Reads the parameters that every read has.
    pub(crate) fn read(&self) -> Result<ReadParameters, ApiError> {
        Ok(ReadParameters { level: self.level()?.unwrap_or(Level::Linearizable), timeout: self.timeout()? })
    }

    pub(crate) fn form(&self) -> Result<(Rows, Integers), ApiError> {
        let rows = match self.get("format") {
            None | Some("arrays") => Rows::Arrays,
            Some("objects") => Rows::Objects,
            Some(other) => {
                return Err(bad_request(format!("format must be arrays or objects, not {other:?}"))
                    .with_hint("CSV and NDJSON are asked for with Accept: text/csv and Accept: application/x-ndjson"));
            }
        };
        Ok((rows, self.integers()?))
    }

    /// Reads how integers are written.
    pub(crate) fn integers(&self) -> Result<Integers, ApiError> {
        match self.get("ints") {
            None | Some("number") => Ok(Integers::Numbers),
            Some("string") => Ok(Integers::Strings),
            Some(other) => Err(bad_request(format!("ints must be number or string, not {other:?}"))),
        }
    }

    /// Refuses parameters with other names, so that a misspelled parameter is never ignored.
    pub(crate) fn check(&self, known: impl Iterator<Item = &'static str> + Clone) -> Result<(), ApiError> {
        let unknown = self.pairs.iter().find(|(name, _)| !known.clone().any(|known| known == name));
        let Some((unknown, _)) = unknown else { return Ok(()) };
        let known = known.collect::<Vec<_>>().join(", ");
        let hint = format!("it has {}", if known.is_empty() { "no parameters" } else { &known });
        Err(bad_request(format!("this route has no parameter {unknown:?}")).with_hint(hint))
    }
}

/// The timeout of a request. It starts when the body has been read.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Timeout(Option<Duration>);

impl Timeout {
    /// The deadline of a request whose work starts now.
    pub(crate) fn deadline(self) -> Instant {
        self.deadline_or(TIMEOUT_DEFAULT)
    }

    /// Like [`Timeout::deadline`], with another default.
    pub(crate) fn deadline_or(self, default: Duration) -> Instant {
        Instant::now() + self.0.unwrap_or(default)
    }
}

/// The parameters that every read has.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadParameters {
    pub(crate) level: Level,
    pub(crate) timeout: Timeout,
}

impl ReadParameters {
    /// Options for a result that is collected in memory. The timeout starts now.
    pub(crate) fn options(self) -> ReadOptions {
        ReadOptions { level: self.level, deadline: self.timeout.deadline(), result_bytes_max: Some(RESULT_BYTES_MAX) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(query: &str) -> Parameters {
        Parameters::parse(query).unwrap()
    }

    #[track_caller]
    fn check_level(query: &str, expected: Result<Option<Level>, &str>) {
        match (parse(query).level(), expected) {
            (Ok(level), Ok(expected)) => assert_eq!(level, expected, "{query}"),
            (Err(problem), Err(expected)) => assert!(problem.detail.contains(expected), "{query}: {problem}"),
            (found, expected) => panic!("{query}: {found:?} instead of {expected:?}"),
        }
    }

    #[test]
    fn levels() {
        check_level("", Ok(None));
        check_level("level=linearizable", Ok(Some(Level::Linearizable)));
        check_level("level=stale", Ok(Some(Level::Stale { max_staleness: None })));
        let bound = Some(Duration::from_millis(1500));
        check_level("level=stale&max_staleness=1500ms", Ok(Some(Level::Stale { max_staleness: bound })));
        check_level("slot=7&level=at-least", Ok(Some(Level::AtLeast(Slot(7)))));
        check_level("level=at-least", Err("needs slot="));
        check_level("slot=7", Err("slot belongs to"));
        check_level("level=stale&slot=7", Err("slot belongs to"));
        check_level("level=fresh", Err("must be linearizable, stale or at-least"));
        check_level("level=at-least&slot=-1", Err("whole number"));
        check_level("level=stale&max_staleness=soon", Err("must be a duration"));
    }

    #[test]
    fn forms_and_percent_encoding() {
        let parameters = parse("sql=SELECT+1%2B1&format=objects&ints=string");
        assert_eq!(parameters.text("sql").as_deref(), Some("SELECT 1+1"));
        assert_eq!(parameters.form().unwrap(), (Rows::Objects, Integers::Strings));
        parameters.check(["sql", "format", "ints"].into_iter()).unwrap();
        assert!(Parameters::parse("sql=%ff").is_err());
        assert!(Parameters::parse("a=1&a=2").unwrap_err().detail.contains("given twice"));
    }

    #[test]
    fn unknown_parameters_are_refused() {
        let problem = parse("tiemout=5s").check(["timeout"].into_iter()).unwrap_err();
        assert!(problem.detail.contains("tiemout") && problem.hint.unwrap().contains("timeout"));
    }

    #[test]
    fn rejects_timeout_above_limit() {
        assert!(parse("timeout=2h").timeout().unwrap_err().detail.contains("at most"));
    }

    #[test]
    fn names_in_paths() {
        assert_eq!(database("shop").unwrap().as_str(), "shop");
        assert_eq!(segment::<d3b::FileId>("a%2Fb%20c").unwrap().as_str(), "a/b c");
        assert!(database("%2e%2e").is_err());
        assert!(segment::<d3b::FileId>("%ff").is_err());
        assert!(segment::<d3b::FileId>("a%0ab").is_err());
    }
}
