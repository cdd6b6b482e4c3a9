//! Shapes: subsets of a table's rows and columns that clients replicate live.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::sql::{SqlToken, significant_tokens, tokens};
use crate::{DatabaseName, InvalidId, Slot, Value};

/// The shape a client requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Shape {
    /// The name of a table.
    pub table: String,
    /// Empty means all columns the client may see. Primary key columns are always included.
    pub columns: Vec<String>,
    /// The columns that `columns` and `subset` may use. Empty means all. Does not restrict `filter`.
    pub queryable_columns: Vec<String>,
    /// The row filter.
    pub filter: ShapeFilter,
    /// The part of the table the client may see, or `None` if unrestricted.
    pub grant: Option<ShapeGrant>,
    /// A one-off query for a subset of the rows.
    pub subset: Option<Subset>,
}

/// An SQL predicate over one row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ShapeFilter {
    /// Empty selects all rows.
    pub sql: String,
    /// The values of `$1`, `$2` and so on, keyed by number.
    pub arguments: BTreeMap<String, String>,
}

/// A filtered, ordered and paginated subset of a shape.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Subset {
    /// The row filter.
    pub filter: ShapeFilter,
    /// The ORDER BY clause, without the keywords. Empty for any order.
    pub order: String,
    /// The maximum number of rows.
    pub limit: Option<u32>,
    /// The number of rows to skip.
    pub skip: u32,
    /// If set, the returned offset precedes the changes made since this time, in Unix milliseconds.
    pub replay_from_ms: Option<u64>,
}

/// A client's sync position.
#[derive(Debug, Clone, PartialEq)]
pub enum ShapeOffset {
    /// The client has no rows and needs the initial sync.
    Start,
    /// The client wants only future changes.
    Now,
    /// The initial sync is in progress.
    Copying {
        /// The slot that the initial sync is based on.
        slot: Slot,
        /// The last row's rowid, or its primary key in a WITHOUT ROWID table.
        after: Vec<Value>,
    },
    /// The client has all rows as of this slot.
    Following(Slot),
}

impl ShapeOffset {
    /// The slot that the client has synced to, if it has started.
    #[must_use]
    pub fn slot(&self) -> Option<Slot> {
        match self {
            ShapeOffset::Start | ShapeOffset::Now => None,
            ShapeOffset::Copying { slot, .. } | ShapeOffset::Following(slot) => Some(*slot),
        }
    }
}

/// The rows and columns of one table that a token may read.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ShapeGrant {
    /// The database.
    pub db: DatabaseName,
    /// The table.
    pub table: String,
    /// The permitted columns, in addition to the primary key. Empty means all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
    /// An SQL predicate that selects the permitted rows. Empty means all.
    #[serde(default, rename = "where", skip_serializing_if = "String::is_empty")]
    pub filter: String,
}

/// Parses `DB/TABLE`, optionally followed by `(COLUMNS)` and `WHERE FILTER`.
impl std::str::FromStr for ShapeGrant {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<ShapeGrant, InvalidId> {
        let reason = "must look like shop/orders or shop/orders(id, total) WHERE customer = 7".to_owned();
        let malformed = InvalidId { what: "shape", reason };
        let (db, rest) = text.split_once('/').ok_or(malformed.clone())?;
        let head = tokens(rest).take_while(|token| !token.is("WHERE")).map(|token| token.text.len()).sum();
        let (head, filter) = rest.split_at(head);
        let filter = filter.get("WHERE".len()..).map(str::trim);
        let table = tokens(head).take_while(|token| token.text != "(").map(|token| token.text.len()).sum();
        let (table, columns) = head.split_at(table);
        let columns = match columns.trim() {
            "" => Some(Vec::new()),
            list => list.strip_prefix('(').and_then(|list| names(list.strip_suffix(')')?)),
        };
        match (names(table).as_deref(), columns) {
            (Some([table]), Some(columns)) if filter != Some("") => {
                let filter = filter.unwrap_or_default().to_owned();
                Ok(ShapeGrant { db: db.parse()?, table: table.clone(), columns, filter })
            }
            _ => Err(malformed),
        }
    }
}

/// Parses a comma-separated list of SQL identifiers.
#[must_use]
pub fn names(list: &str) -> Option<Vec<String>> {
    let tokens: Vec<SqlToken<'_>> = significant_tokens(list).collect();
    let name = |tokens: &[SqlToken<'_>]| if let [only] = tokens { only.name() } else { None };
    tokens.split(|token| token.text == ",").map(name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_grants() {
        let read = |text: &str| text.parse().map(|grant: ShapeGrant| serde_json::to_string(&grant).unwrap()).ok();
        assert_eq!(read("shop/orders").unwrap(), r#"{"db":"shop","table":"orders"}"#);
        assert_eq!(
            read(r#"shop/"a (where)" (id, "b,c") where x = '1/2'"#).unwrap(),
            r#"{"db":"shop","table":"a (where)","columns":["id","b,c"],"where":"x = '1/2'"}"#
        );
        // Malformed input must never parse as a broader grant than intended.
        for malformed in ["orders", "shop/", "shop/t WHERE", "shop/t()", "shop/t(a", "shop/t x = 1", "shop/t(a) x = 1"]
        {
            assert_eq!(read(malformed), None, "{malformed}");
        }
    }
}
