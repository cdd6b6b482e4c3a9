//! Shapes: the rows and columns of a table of which clients keep live copies.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::sql::{SqlToken, TokenKind, tokens};
use crate::{DatabaseName, InvalidId, Slot, Value};

/// What a client asks for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Shape {
    /// The name of a table.
    pub table: String,
    /// Empty means all that the client may see. The columns of the primary key always belong to a shape.
    pub columns: Vec<String>,
    /// Selects rows.
    pub filter: ShapeFilter,
    /// What the client may see of the table; `None` for everything.
    pub grant: Option<ShapeGrant>,
    /// A part of the rows, which the client wants once.
    pub subset: Option<Subset>,
}

/// An SQL expression about one row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ShapeFilter {
    /// Empty selects all rows.
    pub sql: String,
    /// The values of `$1`, `$2` and so on, by their numbers.
    pub arguments: BTreeMap<String, String>,
}

/// Some rows of a shape, in some order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Subset {
    /// Selects rows.
    pub filter: ShapeFilter,
    /// What follows ORDER BY; empty for any order.
    pub order: String,
    /// The most rows.
    pub limit: Option<u32>,
    /// How many rows are left out at the beginning.
    pub skip: u32,
}

/// How far a client's copy has come.
#[derive(Debug, Clone, PartialEq)]
pub enum ShapeOffset {
    /// It has nothing, and wants the rows.
    Start,
    /// It wants no rows but those that change from now on.
    Now,
    /// It has the first rows, as they were after a slot.
    Copying {
        /// The slot of the whole copy.
        slot: Slot,
        /// The rowid of the last row, or its primary key in a table without rowids.
        after: Vec<Value>,
    },
    /// It has all rows as they were after this slot.
    Following(Slot),
}

/// What a token allows to see of one table.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ShapeGrant {
    /// The database.
    pub db: DatabaseName,
    /// The table.
    pub table: String,
    /// Only these columns, and those of the primary key. Empty means all.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
    /// Only the rows for which this SQL expression is true. Empty means all.
    #[serde(default, rename = "where", skip_serializing_if = "String::is_empty")]
    pub filter: String,
}

/// Reads `DB/TABLE`, which `(COLUMNS)` and `WHERE FILTER` may follow.
impl std::str::FromStr for ShapeGrant {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<ShapeGrant, InvalidId> {
        let problem = "must be like shop/orders, or shop/orders(id, total) WHERE customer = 7".to_owned();
        let malformed = InvalidId { what: "shape", problem };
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

/// Reads SQL names with commas between them.
#[must_use]
pub fn names(list: &str) -> Option<Vec<String>> {
    let tokens: Vec<SqlToken<'_>> = tokens(list).filter(|token| token.kind != TokenKind::Space).collect();
    let name = |tokens: &[SqlToken<'_>]| if let [only] = tokens { only.name() } else { None };
    tokens.split(|token| token.text == ",").map(name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_are_read() {
        let read = |text: &str| text.parse().map(|grant: ShapeGrant| serde_json::to_string(&grant).unwrap()).ok();
        assert_eq!(read("shop/orders").unwrap(), r#"{"db":"shop","table":"orders"}"#);
        assert_eq!(
            read(r#"shop/"a (where)" (id, "b,c") where x = '1/2'"#).unwrap(),
            r#"{"db":"shop","table":"a (where)","columns":["id","b,c"],"where":"x = '1/2'"}"#
        );
        // None of them may turn into a grant for more than was meant.
        for malformed in ["orders", "shop/", "shop/t WHERE", "shop/t()", "shop/t(a", "shop/t x = 1", "shop/t(a) x = 1"]
        {
            assert_eq!(read(malformed), None, "{malformed}");
        }
    }
}
