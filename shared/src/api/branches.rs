//! Request and response bodies for branches, rollbacks and renames.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Body of `POST /v1/db/{db}/branches`. Without `at` and `slot`, the current state is copied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewBranch {
    /// The name of the copy.
    pub name: String,
    /// Atomically replace the database that has this name, if there is one.
    #[serde(default)]
    pub replace: bool,
    /// Copy the state at this time: RFC 3339 (UTC if it has no offset), or a duration such as `10m ago`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// Copy the state after this log slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<u64>,
}

/// Body of `POST /v1/db/{db}/rollback`. Exactly one member is required.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Rollback {
    /// Return to the state at this time: RFC 3339 (UTC if it has no offset), or a duration such as `10m ago`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// Return to the state after this log slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<u64>,
}

/// Body of `POST /v1/db/{db}/rename`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Rename {
    /// The new name.
    pub name: String,
    /// Atomically replace the database that has this name, if there is one.
    #[serde(default)]
    pub replace: bool,
}

/// Response to `GET /v1/db/{db}/lineage`. All times are RFC 3339.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LineageInfo {
    /// When the database was first created. Renames, rollbacks and replacements do not change it.
    pub since: String,
    /// For a branch: the database it was copied from, by the name that it had then.
    pub parent: Option<BranchInfo>,
    /// Earlier names, oldest first.
    pub former_names: Vec<FormerNameInfo>,
    /// Up to 1,000 existing branches of this database that the caller may read, ordered by name.
    pub branches: Vec<BranchInfo>,
    /// The times at which the database can be branched or rolled back, oldest first.
    pub windows: Vec<RecoveryWindow>,
    /// Why the windows are missing or end early.
    pub problem: Option<String>,
}

/// A branch or its parent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BranchInfo {
    /// The database name.
    pub name: String,
    /// The time of the state that was copied.
    pub time: String,
}

/// A name that a database had before a rename.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FormerNameInfo {
    /// The name.
    pub name: String,
    /// The time of the rename.
    pub until: String,
}

/// An inclusive range of times that can be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RecoveryWindow {
    /// The earliest time.
    pub from: String,
    /// The latest time.
    pub to: String,
}
