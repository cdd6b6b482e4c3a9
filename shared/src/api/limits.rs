//! The limits that an admin sets on the clients of a database.

use std::num::NonZeroU32;

use derive_more::Display;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::usage::QuotaSetting;
use crate::{Code, DatabaseName, Reason, Rejection, Role};

/// What a quota limits. For each kind, a smaller value is stricter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display(rename_all = "snake_case")]
pub enum LimitKind {
    /// The logical size, in bytes.
    Size,
    /// An [`Access`], by its discriminant.
    Access,
    /// [`Limits::timeout_ms`].
    TimeoutMs,
    /// [`Limits::concurrency`].
    Concurrency,
    /// [`Limits::rate`].
    Rate,
}

impl LimitKind {
    /// All kinds.
    pub const ALL: [LimitKind; 5] = [Self::Size, Self::Access, Self::TimeoutMs, Self::Concurrency, Self::Rate];

    /// Describes a setting of this kind for people.
    #[must_use]
    pub fn describe(self, setting: QuotaSetting) -> String {
        match (self, setting) {
            (LimitKind::Size, QuotaSetting::AtMost(bytes)) => format!("{bytes} bytes"),
            (LimitKind::Access, QuotaSetting::AtMost(limit)) => Access::from_limit(Some(limit)).to_string(),
            _ => setting.to_string(),
        }
    }
}

/// What clients may do with a database, whatever their roles are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Display)]
#[serde(rename_all = "kebab-case")]
#[display(rename_all = "kebab-case")]
pub enum Access {
    /// Nothing.
    Suspended,
    /// What the reader role allows.
    ReadOnly,
    /// Everything.
    #[default]
    ReadWrite,
}

impl Access {
    /// Interprets a limit of the kind [`LimitKind::Access`].
    #[must_use]
    pub fn from_limit(limit: Option<u64>) -> Access {
        [Access::Suspended, Access::ReadOnly].into_iter().find(|it| limit == Some(*it as u64)).unwrap_or_default()
    }

    /// Checks that a request which needs `role` is allowed.
    ///
    /// # Errors
    ///
    /// Returns `forbidden` if it is not.
    pub fn check(self, role: Role, db: &DatabaseName) -> Result<(), Rejection> {
        if self == Access::ReadWrite || self == Access::ReadOnly && role <= Role::Reader {
            return Ok(());
        }
        Err(Rejection::new(Code::Forbidden, format!("permission denied: database {db} is {self}"))
            .with_reason(Reason::AccessLimited)
            .with_hint("an admin can change that with `d3bctl limits DB --access read-write`"))
    }
}

/// The limits in effect, and the response of `/v1/db/{db}/limits` and `/v1/limits`. Null means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Limits {
    /// Whether the database is read-only or suspended.
    pub access: Access,
    /// The maximum timeout of a request, in milliseconds. Longer timeouts are shortened.
    pub timeout_ms: Option<u64>,
    /// The maximum number of requests in progress on each replica.
    pub concurrency: Option<u64>,
    /// The maximum number of requests per second on each replica.
    pub rate: Option<u64>,
}

/// The body of `PATCH /v1/db/{db}/limits` and `PATCH /v1/limits`. A member that is absent or null stays unchanged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LimitChanges {
    /// Whether the database is read-only or suspended.
    pub access: Option<LimitChange<Access>>,
    /// The maximum timeout of a request, in milliseconds.
    pub timeout_ms: Option<LimitChange<NonZeroU32>>,
    /// The maximum number of requests in progress on each replica.
    pub concurrency: Option<LimitChange<NonZeroU32>>,
    /// The maximum number of requests per second on each replica.
    pub rate: Option<LimitChange<NonZeroU32>>,
}

impl LimitChanges {
    /// Lists the changed settings.
    #[must_use]
    pub fn settings(&self) -> Vec<(LimitKind, QuotaSetting)> {
        let number = |change: LimitChange<NonZeroU32>| change.setting(|number| number.get().into());
        let all = [
            (LimitKind::Access, self.access.map(|change| change.setting(|access| access as u64))),
            (LimitKind::TimeoutMs, self.timeout_ms.map(number)),
            (LimitKind::Concurrency, self.concurrency.map(number)),
            (LimitKind::Rate, self.rate.map(number)),
        ];
        all.into_iter().filter_map(|(kind, setting)| Some((kind, setting?))).collect()
    }
}

/// The new setting of one limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    rename_all = "lowercase",
    expecting = "expected \"default\", \"unlimited\", or a value: a positive 32-bit integer, or for access \"read-write\", \"read-only\" or \"suspended\""
)]
pub enum LimitChange<T> {
    /// Follow the cluster default.
    Default,
    /// No limit, whatever the default is.
    Unlimited,
    /// This value.
    #[serde(untagged)]
    Value(T),
}

impl<T> LimitChange<T> {
    fn setting(self, to_number: fn(T) -> u64) -> QuotaSetting {
        match self {
            LimitChange::Default => QuotaSetting::Default,
            LimitChange::Unlimited => QuotaSetting::Unlimited,
            LimitChange::Value(value) => QuotaSetting::AtMost(to_number(value)),
        }
    }
}
