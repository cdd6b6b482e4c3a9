//! Warp filters for path and query parameters, and the query parameters that many routes share.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::future::ready;
use std::str::FromStr;
use std::time::{Duration, Instant, SystemTime};

use d3b::json::Integers;
use d3b::position::{ClientPosition, Position};
use d3b::{ApiError, DatabaseName, parse_duration, time};
use d3b_replica::{Level, ReadOptions};
use percent_encoding::percent_decode_str;
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use warp::{Filter, Rejection};

use crate::encode::Rows;
use crate::{Result, bad_request};

pub(crate) const TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// Maximum total size of the values in a buffered result.
pub(crate) const RESULT_BYTES_MAX: u64 = 64 << 20;

/// The result of parsing a parameter. The error is boxed because filters move their output many times.
pub(crate) type Parsed<T> = Result<T, Box<ApiError>>;

/// Extracts a path parameter. `warp::path::param::<T>` alone would not percent-decode it, and would report an invalid value
/// as 404.
pub(crate) fn segment<T: FromStr<Err: Display> + Send + 'static>()
-> impl Filter<Extract = (Parsed<(T,)>,), Error = Rejection> + Copy {
    struct Segment<T>(Parsed<(T,)>);

    impl<T: FromStr<Err: Display>> FromStr for Segment<T> {
        type Err = !;

        fn from_str(segment: &str) -> Result<Self, !> {
            Ok(Segment(parse_segment(segment).map(|value| (value,)).map_err(Box::new)))
        }
    }

    warp::path::param().map(|Segment(parsed)| parsed)
}

fn parse_segment<T: FromStr<Err: Display>>(segment: &str) -> Result<T> {
    let decoded = percent_decode_str(segment).decode_utf8();
    let decoded = decoded.map_err(|_| bad_request(format!("path segment {segment:?} is not percent-encoded UTF-8")))?;
    decoded.parse().map_err(|error: T::Err| bad_request(error.to_string()))
}

/// Parses the database name in a path that starts with `/v1/db/NAME`.
pub(crate) fn database(path: &str) -> Result<DatabaseName> {
    parse_segment(path.split('/').nth(3).unwrap_or_default())
}

/// Extracts the handler's query struct and the shared options. `warp::query::<T>` cannot be used: it discards the reason for an
/// error, replaces invalid UTF-8, and cannot detect unknown parameters when several structs share one query string.
pub(crate) fn query<Q: QueryArgument>(
    spec: &'static QuerySpec,
) -> impl Filter<Extract = (Parsed<(Q, Options)>,), Error = !> + Copy {
    let raw = warp::query::raw().or_else(|_| ready(Ok::<_, !>((String::new(),))));
    raw.map(move |query: String| {
        let options = spec.validate(&query)?;
        Ok((Q::parse(spec, &query)?, options))
    })
}

/// A handler's query argument: `(T,)` for a struct, or `()` if it takes none.
pub(crate) trait QueryArgument: Sized + Send + 'static {
    fn spec() -> QuerySpec;
    fn parse(spec: &QuerySpec, query: &str) -> Result<Self>;
}

impl QueryArgument for () {
    fn spec() -> QuerySpec {
        QuerySpec::default()
    }

    fn parse(_: &QuerySpec, _: &str) -> Result<()> {
        Ok(())
    }
}

impl<T: DeserializeOwned + JsonSchema + Send + 'static> QueryArgument for (T,) {
    fn spec() -> QuerySpec {
        let mut spec = QuerySpec::default();
        spec.declare::<T>();
        spec
    }

    fn parse(spec: &QuerySpec, query: &str) -> Result<(T,)> {
        Ok((spec.parse(query)?,))
    }
}

pub(crate) struct Parameter {
    pub(crate) name: String,
    pub(crate) is_required: bool,
    pub(crate) description: String,
    pub(crate) schema: Value,
}

/// The query parameters that a route accepts.
#[derive(Default)]
pub(crate) struct QuerySpec {
    pub(crate) parameters: Vec<Parameter>,
    pub(crate) has_timeout: bool,
    pub(crate) has_consistency: bool,
    pub(crate) has_format: bool,
    pub(crate) has_overdraft: bool,
    /// Whether undeclared parameters are ignored. By default they are rejected, so that a typo cannot go unnoticed.
    pub(crate) is_lenient: bool,
}

impl QuerySpec {
    /// Declares one parameter per field of `T`. The field's doc comment becomes its description.
    pub(crate) fn declare<T: JsonSchema>(&mut self) {
        let settings = SchemaSettings::draft2020_12().with(|settings| settings.inline_subschemas = true);
        self.declare_properties(T::json_schema(&mut settings.into_generator()).as_value());
    }

    fn declare_properties(&mut self, object: &Value) {
        for (name, property) in object["properties"].as_object().into_iter().flatten() {
            let mut schema = property.as_object().cloned().unwrap_or_default();
            // schemars makes an `Option` nullable, but a query string has no null.
            for list in schema.values_mut().filter_map(Value::as_array_mut) {
                list.retain(|item| !(item.is_null() || item == "null" || item["type"] == "null"));
            }
            for key in ["type", "anyOf"] {
                if let Some([only]) = schema.get(key).and_then(Value::as_array).cloned().as_deref() {
                    schema.insert(key.to_owned(), only.get(key).unwrap_or(only).clone());
                }
            }
            let description = schema.remove("description").unwrap_or_default();
            self.parameters.push(Parameter {
                name: name.clone(),
                is_required: object["required"].as_array().is_some_and(|names| names.iter().any(|item| item == name)),
                description: description.as_str().unwrap_or_default().replace('\n', " "),
                schema: schema.into(),
            });
        }
    }

    /// Checks the encoding and the parameter names, and parses the shared options.
    fn validate(&self, query: &str) -> Result<Options> {
        let mut options = Options::default();
        if query.is_empty() || (self.is_lenient && self.parameters.is_empty()) {
            return Ok(options);
        }
        if percent_decode_str(query).decode_utf8().is_err() {
            return Err(bad_request("the query string is not percent-encoded UTF-8"));
        }
        let mut seen = BTreeSet::new();
        for (name, _) in form_urlencoded::parse(query.as_bytes()) {
            if !self.is_lenient && self.find(&name).is_none() {
                let names: Vec<&str> = self.parameters.iter().map(|parameter| parameter.name.as_str()).collect();
                let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
                let error = bad_request(format!("unknown query parameter {name:?}"));
                return Err(error.with_hint(format!("supported parameters: {names}")));
            }
            if let Some(name) = seen.replace(name) {
                return Err(bad_request(format!("duplicate query parameter {name:?}")));
            }
        }
        if self.has_timeout && seen.contains("timeout") {
            options.timeout.given = self.parse::<TimeoutQuery>(query)?.timeout.map(|timeout| timeout.0);
            if options.timeout.given.is_some_and(|timeout| timeout.is_zero() || timeout > TIMEOUT_MAX) {
                return Err(bad_request(format!("timeout must be positive and at most {}s", TIMEOUT_MAX.as_secs())));
            }
        }
        if self.has_consistency {
            options.level = self.parse::<ConsistencyQuery>(query)?.level()?;
        }
        if self.has_format {
            let FormatQuery { format, ints } = self.parse(query)?;
            options.rows = format.unwrap_or_default();
            options.integers = ints.unwrap_or_default();
        }
        if self.has_overdraft {
            options.overdraft = self.parse::<OverdraftQuery>(query)?.overdraft.0;
        }
        Ok(options)
    }

    /// Deserializes the parameters that `T` has fields for, and ignores the others.
    pub(crate) fn parse<T: DeserializeOwned>(&self, query: &str) -> Result<T> {
        let parse = |query: &str| serde_urlencoded::from_str::<T>(query);
        parse(query).map_err(|error| self.explain(query, &error, &|pair| parse(pair).err().as_ref() == Some(&error)))
    }

    /// Serde does not name the invalid field, so this looks for the pair that causes the same error on its own.
    fn explain(&self, query: &str, error: &dyn Display, fails: &dyn Fn(&str) -> bool) -> ApiError {
        let pairs = |query| form_urlencoded::parse(str::as_bytes(query));
        let mut required = self.parameters.iter().filter(|parameter| parameter.is_required);
        if let Some(missing) = required.find(|parameter| !pairs(query).any(|(name, _)| name == parameter.name)) {
            let hint = (!missing.description.is_empty()).then(|| format!("{}: {}", missing.name, missing.description));
            return ApiError { hint, ..bad_request(format!("missing query parameter {:?}", missing.name)) };
        }
        let Some((name, value)) = query.split('&').filter(|pair| fails(pair)).flat_map(pairs).next() else {
            return bad_request(format!("invalid query string: {error}"));
        };
        let error = bad_request(format!("invalid value {value:?} for query parameter {name:?}: {error}"));
        ApiError { hint: self.find(&name).map(|parameter| format!("{name}: {}", parameter.description)), ..error }
    }

    fn find(&self, name: &str) -> Option<&Parameter> {
        self.parameters.iter().find(|parameter| parameter.name == name)
    }
}

/// The values of the shared query parameters. Those that the route does not accept keep their defaults.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Options {
    pub(crate) timeout: Timeout,
    /// `None` if the client did not choose a consistency level.
    pub(crate) level: Option<Level>,
    pub(crate) rows: Rows,
    pub(crate) integers: Integers,
    pub(crate) overdraft: bool,
}

impl Options {
    /// Returns the options for a buffered read. The timeout starts now.
    pub(crate) fn read(&self) -> ReadOptions {
        let level = self.level.unwrap_or(Level::Linearizable);
        ReadOptions { level, deadline: self.timeout.deadline(), result_bytes_max: Some(RESULT_BYTES_MAX) }
    }
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct TimeoutQuery {
    /// Request timeout, such as 500ms or 2m
    timeout: Option<DurationValue>,
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct ConsistencyQuery {
    /// Read consistency level
    level: Option<LevelName>,
    /// With level=at-least: the position that the read must reflect
    slot: Option<u64>,
    /// With slot: the D3b-History header of the same response
    history: Option<String>,
    /// With level=stale: the maximum age of the data
    max_staleness: Option<DurationValue>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
enum LevelName {
    Linearizable,
    Stale,
    AtLeast,
}

/// Parses a position and the ID of its history.
pub(crate) fn client_position(position: u64, history: Option<&str>) -> Result<ClientPosition> {
    Ok(ClientPosition { position: Position(position), history: history.map(str::parse).transpose()? })
}

impl ConsistencyQuery {
    pub(crate) fn level(self) -> Result<Option<Level>> {
        if self.history.is_some() && self.slot.is_none() {
            return Err(bad_request("history requires level=at-least and slot"));
        }
        match (self.level, self.slot, self.max_staleness.map(|staleness| staleness.0)) {
            (None, None, None) => Ok(None),
            (Some(LevelName::Linearizable), None, None) => Ok(Some(Level::Linearizable)),
            (Some(LevelName::Stale), None, max_staleness) => Ok(Some(Level::Stale { max_staleness })),
            (Some(LevelName::AtLeast), Some(slot), None) => {
                Ok(Some(Level::Position(client_position(slot, self.history.as_deref())?)))
            }
            (Some(LevelName::AtLeast), None, _) => {
                Err(bad_request("level=at-least requires slot, the D3b-Slot header of an earlier response"))
            }
            _ => Err(bad_request("slot requires level=at-least, and max_staleness requires level=stale")),
        }
    }
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct FormatQuery {
    /// JSON type of a row. For CSV or NDJSON, send Accept: text/csv or Accept: application/x-ndjson
    format: Option<Rows>,
    /// JSON type of an integer
    ints: Option<Integers>,
}

#[derive(Deserialize, JsonSchema)]
pub(crate) struct OverdraftQuery {
    /// For an admin of all databases: may exceed the quota until the database has doubled. Ignored for others
    #[serde(default)]
    overdraft: Flag,
}

/// A boolean parameter. A name without a value means true, and an absent parameter means false.
#[derive(Clone, Default, JsonSchema)]
pub(crate) struct Flag(pub(crate) bool);

impl<'de> Deserialize<'de> for Flag {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Flag, D::Error> {
        match String::deserialize(deserializer)?.as_str() {
            "" | "true" | "1" => Ok(Flag(true)),
            "false" | "0" => Ok(Flag(false)),
            _ => Err(D::Error::custom("expected true or false")),
        }
    }
}

#[derive(JsonSchema)]
struct DurationValue(#[schemars(schema_with = "duration_schema")] Duration);

impl<'de> Deserialize<'de> for DurationValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<DurationValue, D::Error> {
        let duration = parse_duration(&String::deserialize(deserializer)?);
        duration.map(DurationValue).ok_or_else(|| D::Error::custom("expected a duration such as 500ms, 5s or 2m"))
    }
}

fn duration_schema(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "string", "pattern": "^[1-9][0-9]{0,8}(ms|s|m|min|h|d)?$" })
}

/// Milliseconds since the Unix epoch, given as an RFC 3339 timestamp or as a duration before now.
#[derive(JsonSchema)]
pub(crate) struct Timestamp(#[schemars(schema_with = "timestamp_schema")] pub(crate) u64);

impl<'de> Deserialize<'de> for Timestamp {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Timestamp, D::Error> {
        let text = String::deserialize(deserializer)?;
        let ago = parse_duration(&text).and_then(|ago| SystemTime::now().checked_sub(ago)).map(time::milliseconds);
        let timestamp = ago.or_else(|| time::parse(&text)).map(Timestamp);
        timestamp
            .ok_or_else(|| D::Error::custom("expected a time such as 2026-11-24T08:15:00Z or a duration such as 12h"))
    }
}

fn timestamp_schema(generator: &mut SchemaGenerator) -> Schema {
    json_schema!({ "anyOf": [{ "type": "string", "format": "date-time" }, duration_schema(generator)] })
}

/// Validates the `limit` parameter of a paginated list.
pub(crate) fn page_size(limit: Option<u32>, max: u32) -> Result<Option<u32>> {
    match limit {
        Some(limit) if !(1..=max).contains(&limit) => {
            Err(bad_request(format!("limit must be between 1 and {max}, not {limit}")))
        }
        limit => Ok(limit),
    }
}

/// A request's timeout. It starts once the body has been read.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Timeout {
    /// The `timeout` parameter.
    given: Option<Duration>,
    default: Duration,
    default_extension: Duration,
    /// The limit of the request's database.
    pub(crate) max: Option<Duration>,
}

impl Timeout {
    /// Returns the timeout of a request without the `timeout` parameter.
    pub(crate) fn configured(default: Duration, default_extension: Duration) -> Timeout {
        Timeout { given: None, default, default_extension, max: None }
    }

    /// Combines a request's parameter with the configured defaults.
    pub(crate) fn or(self, configured: Timeout) -> Timeout {
        Timeout { given: self.given, ..configured }
    }

    /// Returns how long a running write is awaited after the deadline. A client's own timeout is never extended.
    pub(crate) fn extension(self) -> Duration {
        if self.given.is_some() {
            Duration::ZERO
        } else {
            self.limit(self.default + self.default_extension) - self.duration()
        }
    }

    /// Returns the deadline for work that starts now.
    pub(crate) fn deadline(self) -> Instant {
        Instant::now() + self.duration()
    }

    pub(crate) fn duration(self) -> Duration {
        self.limit(self.given.unwrap_or(self.default))
    }

    /// Like [`Timeout::deadline`], with a longer default timeout.
    pub(crate) fn deadline_or(self, default: Duration) -> Instant {
        Instant::now() + self.limit(self.given.unwrap_or(default.max(self.default)))
    }

    pub(crate) fn limit(self, timeout: Duration) -> Duration {
        self.max.map_or(timeout, |max| timeout.min(max))
    }

    /// Replaces the advice to increase the timeout, if that would not help.
    pub(crate) fn explain(self, error: ApiError) -> ApiError {
        match self.max {
            Some(max) if max == self.duration() && error.reason == Some(d3b::Reason::DeadlineExceeded) => error
                .with_hint(format!(
                    "this database's maximum timeout is {max:?}; an admin can raise it with `d3bctl limits`"
                )),
            Some(_) | None => error,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Deserialize, JsonSchema)]
    struct Example {
        /// The statement
        sql: String,
        #[serde(default)]
        force: Flag,
        since: Option<Timestamp>,
    }

    fn spec() -> QuerySpec {
        let mut spec = QuerySpec { has_timeout: true, has_consistency: true, has_format: true, ..<(Example,)>::spec() };
        spec.declare::<TimeoutQuery>();
        spec.declare::<ConsistencyQuery>();
        spec.declare::<FormatQuery>();
        spec
    }

    fn parse(query: &str) -> Result<(Example, Options), ApiError> {
        let options = spec().validate(query)?;
        Ok((spec().parse(query)?, options))
    }

    #[test]
    fn parses_consistency_levels() {
        let level = |query| spec().validate(query).unwrap().level;
        assert_eq!(level(""), None);
        assert_eq!(level("level=linearizable"), Some(Level::Linearizable));
        assert_eq!(level("level=stale"), Some(Level::Stale { max_staleness: None }));
        let max_staleness = Some(Duration::from_millis(1500));
        assert_eq!(level("level=stale&max_staleness=1500ms"), Some(Level::Stale { max_staleness }));
        assert_eq!(level("slot=7&level=at-least"), Some(Level::Position(client_position(7, None).unwrap())));
    }

    #[test]
    fn decodes_form_encoding_and_flags() {
        let (query, options) = parse("sql=SELECT+1%2B1&&format=objects&ints=string&force").unwrap();
        assert_eq!(query.sql, "SELECT 1+1");
        assert!(query.force.0 && query.since.is_none());
        assert_eq!((options.rows, options.integers), (Rows::Objects, Integers::Strings));
        assert!(!parse("sql=&force=0").unwrap().0.force.0);
    }

    #[test]
    fn errors_name_the_parameter() {
        for (query, expected) in [
            ("level=at-least", "requires slot"),
            ("slot=7", "slot requires"),
            ("level=stale&slot=7", "slot requires"),
            ("sql=1&level=fresh", "\"fresh\" for query parameter \"level\""),
            ("sql=1&level=at-least&slot=-1", "\"-1\" for query parameter \"slot\""),
            ("sql=1&level=stale&max_staleness=soon", "\"max_staleness\": expected a duration"),
            ("timeout=2h", "at most"),
            ("sql=1&force=maybe", "\"maybe\" for query parameter \"force\""),
            ("force", "missing query parameter \"sql\""),
            ("sql=%ff", "UTF-8"),
            ("sql=1&s%71l=2", "duplicate query parameter \"sql\""),
            ("tiemout=5s", "unknown query parameter \"tiemout\""),
        ] {
            let error = parse(query).err().expect(query);
            assert!(error.detail.contains(expected), "{query}: {error}");
        }
        assert!(parse("tiemout=5s").err().unwrap().hint.unwrap().contains("timeout"));
    }

    #[test]
    fn derives_parameters_from_fields() {
        let spec = spec();
        let sql = spec.find("sql").unwrap();
        assert!(sql.is_required && sql.description == "The statement");
        assert!(!spec.find("force").unwrap().is_required);
        assert_eq!(spec.find("slot").unwrap().schema["type"], "integer");
        assert_eq!(spec.find("since").unwrap().schema["anyOf"][0]["format"], "date-time");
        assert_eq!(spec.find("ints").unwrap().schema["enum"], serde_json::json!(["number", "string"]));
    }

    #[test]
    fn decodes_path_segments() {
        assert_eq!(database("/v1/db/shop/query").unwrap().as_str(), "shop");
        assert_eq!(parse_segment::<d3b::FileId>("a%2Fb%20c").unwrap().as_str(), "a/b c");
        assert!(database("/v1/db/%2e%2e/query").is_err());
        assert!(parse_segment::<d3b::FileId>("%ff").is_err());
        assert!(parse_segment::<d3b::FileId>("a%0ab").is_err());
    }
}
