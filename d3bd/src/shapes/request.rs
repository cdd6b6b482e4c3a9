//! Shape request parsing, and the encoding of handles and offsets.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use d3b::json::Shallow;
use d3b::position::{Position, PositionOffset};
use d3b::shape::{Shape, ShapeFilter, ShapeOffset, Subset, names};
use d3b::{ClusterId, DatabaseName, Slot};
use d3b_replica::ShapePlan;
use hyper::Method;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::api::context::RequestContext;
use crate::api::parameters::Flag;
use crate::auth::shape_token::{HistoryBound, ShapeAccess};
use crate::encode::shape::{MessageFrame, MessageValues};
use crate::{Result, bad_request};

/// How far a subset that starts a subscription rewinds the client's offset, in milliseconds. Electric's client sends
/// such requests concurrently and resumes from the last response, so it would miss the writes between them.
const REPLAY_MS: u64 = 10_000;
/// A digest that matches no plan. A client that resumes with it must refetch.
pub(super) const STALE_DIGEST: u64 = 0;

#[derive(Deserialize, JsonSchema)]
pub(crate) struct ShapeQuery {
    /// The table to sync
    table: String,
    /// The electric-offset of the last response; start with offset=-1, or with offset=now for changes only
    offset: String,
    /// The electric-handle of the last response
    handle: Option<String>,
    /// An SQL expression that selects rows; params[1] is the value of $1
    r#where: Option<String>,
    /// Comma-separated columns to include in addition to the primary key
    columns: Option<String>,
    /// Comma-separated columns that columns and subsets may use; where is not restricted
    queryable_columns: Option<String>,
    /// Wait for changes
    #[serde(default)]
    live: Flag,
    /// With live: stream changes as server-sent events
    #[serde(default)]
    live_sse: Flag,
    /// With full, updates and deletes contain the whole row
    replica: Option<ReplicaMode>,
    /// With changes_only, skip the initial snapshot
    log: Option<LogMode>,
    /// A shape token, instead of the Authorization header
    token: Option<String>,
    #[serde(default)]
    #[schemars(skip)]
    experimental_live_sse: Flag,
    /// Open-ended parameters such as `params[1]` and `subset__where`.
    #[serde(flatten)]
    #[schemars(skip)]
    other: BTreeMap<String, String>,
}

#[derive(PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum ReplicaMode {
    Default,
    Full,
}

#[derive(PartialEq, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum LogMode {
    Full,
    ChangesOnly,
}

pub(super) struct ShapeRequest {
    pub db: DatabaseName,
    pub shape: Shape,
    pub offset: ShapeOffset,
    /// Always set if the offset has a slot.
    pub handle: Option<ShapeHandle>,
    /// A handle that the client would reject as a stale cached response.
    expired_handle: Option<String>,
    pub values: MessageValues,
    /// The framing for live changes. Only set after the initial snapshot, and never for a subset.
    pub live: Option<MessageFrame>,
    /// Cache buster that makes each long poll URL differ from the previous one.
    pub cursor: u64,
    pub has_url_token: bool,
    /// `None` unless the client has a shape token.
    access: Option<ShapeAccess>,
}

/// A subset in its wire format.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct SubsetBody {
    r#where: String,
    params: BTreeMap<String, Shallow>,
    order_by: String,
    limit: Option<u32>,
    offset: u32,
    /// Syntax trees that clients send in addition to the equivalent SQL.
    where_expr: Option<IgnoredAny>,
    order_by_expr: Option<IgnoredAny>,
}

impl ShapeRequest {
    /// # Errors
    ///
    /// Fails if a parameter or the body is invalid, or if the caller may not read the table.
    pub async fn read(db: DatabaseName, mut query: ShapeQuery, ctx: &mut RequestContext) -> Result<ShapeRequest> {
        if let Some(name) = ["secret", "api_secret"].into_iter().find(|name| query.other.contains_key(*name)) {
            return Err(bad_request(format!("the {name} parameter is not supported"))
                .with_hint("send an Authorization header, or a shape token in the token parameter"));
        }
        // An unparsable handle matches no cluster, which makes the client refetch.
        let handle = query.handle.map(|handle| ShapeHandle::parse(&handle).unwrap_or_default());
        let offset = parse_offset(&query.offset, handle.as_ref().map(|handle| handle.base).unwrap_or_default())
            .ok_or_else(|| bad_request("invalid offset").with_hint("start with offset=-1"))?;
        let only_changes = query.log == Some(LogMode::ChangesOnly);
        let offset = if only_changes && offset == ShapeOffset::Start { ShapeOffset::Now } else { offset };
        let access = ctx.caller.shape_access().cloned();

        let mut subset = subset_in(&query.other)?;
        if ctx.method == Method::POST {
            if subset.is_some() {
                return Err(bad_request("a POST request must not have subset__ parameters")
                    .with_hint("put them in the JSON body, without the prefix"));
            }
            subset = Some(ctx.read_json().await?);
        }
        let history_from_ms = access.as_ref().map_or(Some(0), ShapeAccess::history_from_ms);
        let replay_from_ms = history_from_ms
            .filter(|_| offset == ShapeOffset::Now)
            .map(|from_ms| from_ms.max(d3b::time::now_ms().saturating_sub(REPLAY_MS)));
        let subset = subset.map(|body| body.into_subset(replay_from_ms)).transpose()?;
        let table = table_name(query.table);
        let columns = column_list("columns", query.columns)?;
        let queryable_columns = column_list("queryable_columns", query.queryable_columns)?;
        let filter = ShapeFilter { sql: query.r#where.unwrap_or_default(), arguments: arguments_in(&query.other)? };
        let grant = ctx.caller.grant(&db, &table)?;
        let shape = Shape { table, columns, queryable_columns, filter, grant, subset };

        let values =
            if query.replica == Some(ReplicaMode::Full) { MessageValues::Whole } else { MessageValues::Changed };
        let as_events = query.live_sse.0 || query.experimental_live_sse.0;
        if as_events && !query.live.0 {
            return Err(bad_request("live_sse=true requires live=true"));
        }
        let is_live = query.live.0 && shape.subset.is_none();
        if is_live && !matches!(offset, ShapeOffset::Following(_)) {
            return Err(bad_request("live=true is not allowed until the initial snapshot is complete")
                .with_hint("omit it until you receive up-to-date"));
        }
        let live = is_live.then_some(if as_events { MessageFrame::Event } else { MessageFrame::Element });
        let cursor = query.other.get("cursor").and_then(|cursor| cursor.parse().ok()).unwrap_or(0);
        let expired_handle = query.other.remove("expired_handle");
        let has_url_token = query.token.is_some();
        if offset.slot().is_some() && handle.is_none() {
            return Err(bad_request("this offset requires a handle")
                .with_hint("pass the electric-handle header from the previous response"));
        }
        Ok(ShapeRequest { db, shape, offset, handle, expired_handle, values, live, cursor, has_url_token, access })
    }

    /// Whether the client may read the changes after its offset.
    pub fn may_resume(&self) -> bool {
        let (Some(access), Some(offset), Some(handle)) = (&self.access, self.offset.slot(), &self.handle) else {
            return true;
        };
        handle.history.as_ref().is_some_and(|bound| access.allows(&handle.scope(&self.shape), bound, offset))
    }

    /// The slot that created the client's shape token, which must not read earlier changes.
    pub fn token_slot(&self) -> Option<Slot> {
        self.access.as_ref()?.created
    }
}

impl SubsetBody {
    fn into_subset(self, replay_from_ms: Option<u64>) -> Result<Subset> {
        if self.where_expr.is_some() && self.r#where.is_empty()
            || self.order_by_expr.is_some() && self.order_by.is_empty()
        {
            return Err(bad_request("invalid subset: where_expr and order_by_expr require the equivalent SQL")
                .with_hint("also send where and order_by"));
        }
        let argument = |(number, Shallow(value))| match value {
            Value::String(text) => Ok((number, text)),
            Value::Number(_) | Value::Bool(_) => Ok((number, value.to_string())),
            _ => Err(bad_request(format!("invalid subset: parameter {number} must be a string, number or boolean"))
                .with_hint("write an array as \"{1,2}\", and use IS NULL to test for NULL")),
        };
        let arguments = self.params.into_iter().map(argument).collect::<Result<_>>()?;
        let filter = ShapeFilter { sql: self.r#where, arguments };
        Ok(Subset { filter, order: self.order_by, limit: self.limit, skip: self.offset, replay_from_ms })
    }
}

fn column_list(parameter: &str, list: Option<String>) -> Result<Vec<String>> {
    let columns = list.map_or(Some(Vec::new()), |list| names(&list));
    columns.ok_or_else(|| bad_request(format!("{parameter} must be a comma-separated list of names")))
}

fn arguments_in(parameters: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>> {
    let argument = |(name, value): (&String, &String)| {
        let number = name.strip_prefix("params[").and_then(|rest| rest.strip_suffix(']'));
        let number = number.filter(|number| number.parse::<u32>().is_ok()).ok_or_else(|| {
            bad_request(format!("invalid query parameter {name:?}")).with_hint("params[1] supplies the value of $1")
        })?;
        Ok((number.to_owned(), value.clone()))
    };
    parameters.iter().filter(|(name, _)| *name == "params" || name.starts_with("params[")).map(argument).collect()
}

fn subset_in(parameters: &BTreeMap<String, String>) -> Result<Option<SubsetBody>> {
    let mut body = serde_json::Map::new();
    for (name, text) in parameters {
        let Some(name) = name.strip_prefix("subset__") else { continue };
        let json = serde_json::from_str(text).ok().filter(|_| !matches!(name, "where" | "order_by"));
        body.insert(name.to_owned(), json.unwrap_or_else(|| text.as_str().into()));
    }
    let body = (!body.is_empty()).then(|| serde_json::from_value(body.into())).transpose();
    body.map_err(|error| bad_request(format!("invalid subset: {error}")))
}

/// Clients written for Postgres may qualify the name with a schema and quote it.
fn table_name(text: String) -> String {
    let bare = ["main.", "public.", "\"main\".", "\"public\"."].iter().find_map(|schema| text.strip_prefix(schema));
    match names(bare.unwrap_or(&text)).as_deref() {
        Some([name]) => name.clone(),
        _ => text,
    }
}

/// Clients construct `POSITION_0` themselves from the last `up-to-date` message, and treat all other offsets as opaque.
pub(super) fn offset_text(offset: &ShapeOffset, base: PositionOffset) -> String {
    match offset {
        ShapeOffset::Start => "-1".to_owned(),
        ShapeOffset::Now => "now".to_owned(),
        ShapeOffset::Copying { slot, after } => {
            let after = URL_SAFE_NO_PAD.encode(postcard::to_vec(after).expect("values are serializable"));
            format!("{}_{after}", base.position(*slot))
        }
        ShapeOffset::Following(slot) => format!("{}_0", base.position(*slot)),
    }
}

fn parse_offset(text: &str, base: PositionOffset) -> Option<ShapeOffset> {
    let Some((position, after)) = text.split_once('_') else {
        return [ShapeOffset::Start, ShapeOffset::Now].into_iter().find(|offset| offset_text(offset, base) == text);
    };
    let slot = base.slot(Position(position.parse::<i64>().ok()?.try_into().ok()?));
    if after == "0" {
        return Some(ShapeOffset::Following(slot));
    }
    Some(ShapeOffset::Copying { slot, after: postcard::from_bytes(&URL_SAFE_NO_PAD.decode(after).ok()?).ok()? })
}

/// Identifies the shape that a client is syncing. Equal shapes have equal handles on all replicas, so caches can
/// collapse their requests.
#[derive(Debug, Clone, Default)]
pub(super) struct ShapeHandle {
    /// A prefix of the cluster ID.
    cluster: String,
    /// Converts the positions in offsets to slots, even on a replica that has another database by that name.
    base: PositionOffset,
    /// The digest of the shape's plan.
    pub digest: u64,
    /// Incremented on every refetch, because the client rejects a handle that it has used before.
    generation: u32,
    /// Only for shape tokens.
    history: Option<HistoryBound>,
}

impl ShapeHandle {
    /// `next` is the offset in the response. A resuming request must have passed [`ShapeRequest::may_resume`].
    pub fn new(cluster: ClusterId, plan: &ShapePlan, request: &ShapeRequest, next: &ShapeOffset) -> ShapeHandle {
        let generation = request.handle.as_ref().map_or(0, |handle| handle.generation);
        // The client keeps the rows of all concurrent subsets, but only the last handle. Without a handle in the
        // request, the server cannot determine whether the others saw the same subquery results.
        let may_mix_shapes = request.shape.subset.is_some()
            && request.handle.as_ref().map_or(plan.has_subqueries(), |held| held.digest != plan.digest);
        let mut handle = ShapeHandle {
            cluster: cluster_prefix(cluster),
            base: plan.offset(),
            digest: if may_mix_shapes { STALE_DIGEST } else { plan.digest },
            generation,
            history: None,
        };
        handle.history = request.access.as_ref().and_then(|access| match request.offset.slot() {
            Some(_) => request.handle.as_ref()?.history.clone(),
            None => Some(access.bound(&handle.scope(&request.shape), next.slot()?)),
        });
        let is_expired = request.expired_handle.as_ref().is_some_and(|expired| *expired == handle.to_string());
        if is_expired { handle.successor() } else { handle }
    }

    fn parse(text: &str) -> Option<ShapeHandle> {
        let parts: Vec<&str> = text.split('-').collect();
        let [cluster, digest, generation, ref history @ ..] = parts[..] else { return None };
        let (cluster, base) = cluster.split_once('.').unwrap_or((cluster, "0"));
        let base = PositionOffset(u64::from_str_radix(base, 16).ok()?);
        let digest = u64::from_str_radix(digest, 16).ok()?;
        let generation = generation.parse().ok()?;
        let history = match history {
            [] => None,
            [slot, mac] => {
                Some(HistoryBound { slot: Slot(slot.parse().ok()?), mac: u128::from_str_radix(mac, 16).ok()? })
            }
            _ => return None,
        };
        Some(ShapeHandle { cluster: cluster.to_owned(), base, digest, generation, history })
    }

    /// The scope of a [`HistoryBound`]. Includes the full grant, because the digest is not collision-resistant.
    fn scope(&self, shape: &Shape) -> String {
        format!("{} {:x} {}", self.cluster, self.digest, serde_json::json!(shape.grant))
    }

    pub fn is_of(&self, cluster: ClusterId) -> bool {
        self.cluster == cluster_prefix(cluster)
    }

    pub fn successor(&self) -> ShapeHandle {
        ShapeHandle { generation: self.generation.wrapping_add(1), ..self.clone() }
    }
}

impl fmt::Display for ShapeHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cluster)?;
        if self.base.0 > 0 {
            write!(f, ".{:x}", self.base.0)?;
        }
        write!(f, "-{:x}-{}", self.digest, self.generation)?;
        self.history.iter().try_for_each(|bound| write!(f, "-{}-{:x}", bound.slot, bound.mac))
    }
}

fn cluster_prefix(cluster: ClusterId) -> String {
    d3b::truncate_bytes(&cluster.to_string(), 8).to_owned()
}
