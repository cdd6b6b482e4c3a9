//! A workload for the real engine in which tenant databases change names and quotas while clients write to them.
//!
//! Each replica must resolve a write's name and quota as of its slot, in any job order and after any crash. Otherwise the
//! replicas' fingerprints differ, or a token is lost or stored twice.

use d3b::api::usage::QuotaSetting;
use d3b::{Batch, CatalogueChange, CatalogueOperation, Code, FileId, InsertMode, Operation, Outcome};

use super::workload::{self, TOKEN};
use d3b_tests::rng::Random;

/// The tenants' names. One of them is always free.
pub const NAMES: [&str; 3] = ["ann", "bob", "cyd"];

/// The requests that create the tenants.
pub const SET_UP: [TenantRequest; 4] = [
    TenantRequest::Create("ann"),
    TenantRequest::CreateTable("ann"),
    TenantRequest::Create("bob"),
    TenantRequest::CreateTable("bob"),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TenantRequest {
    Create(&'static str),
    CreateTable(&'static str),
    /// Stores the request's token.
    Insert(&'static str),
    /// Sets a quota in bytes, or removes it.
    Quota(&'static str, Option<u64>),
    Rename(&'static str, &'static str),
}

/// How often a run's clients have seen each outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TenantCoverage {
    pub inserted: u32,
    pub over_quota: u32,
    pub renamed: u32,
}

impl TenantRequest {
    pub fn draw(random: &mut Random) -> TenantRequest {
        let name = *random.pick(&NAMES);
        match random.below(10) {
            0..2 => TenantRequest::Quota(name, *random.pick(&[None, None, Some(1), Some(300)])),
            2..5 => TenantRequest::Rename(name, random.pick::<&str>(&NAMES)),
            _ => TenantRequest::Insert(name),
        }
    }

    pub fn operation(self, token: u64) -> Operation {
        let file_id = FileId::new(format!("tenant {token}")).expect("invalid file ID");
        let sql = |name, sql, arguments: &[u64]| {
            Batch { statements: vec![workload::statement(sql, arguments, None)], ..Batch::default() }
                .on(workload::name(name))
        };
        match self {
            TenantRequest::Create(name) => Operation::from(CatalogueChange::Upload {
                name: workload::name(name),
                owner: "1".to_owned(),
                file_id,
                blob: None,
                mode: InsertMode::Replace,
            }),
            TenantRequest::CreateTable(name) => sql(name, "CREATE TABLE done(token INTEGER)", &[]),
            TenantRequest::Insert(name) => sql(name, TOKEN, &[token]),
            TenantRequest::Quota(name, bytes) => Operation::Catalogue(CatalogueOperation::Quota {
                db: Some(workload::name(name)),
                setting: bytes.map_or(QuotaSetting::Default, QuotaSetting::Bytes),
            }),
            TenantRequest::Rename(name, to) => {
                Operation::from(CatalogueChange::Rename { name: workload::name(name), to: workload::name(to), file_id })
            }
        }
    }
}

impl TenantCoverage {
    pub fn record(&mut self, request: TenantRequest, outcome: &Outcome) {
        match (request, outcome) {
            (TenantRequest::Insert(_), Ok(_)) => self.inserted += 1,
            (TenantRequest::Rename(..), Ok(_)) => self.renamed += 1,
            (_, Err(rejection)) if rejection.code == Code::QuotaExceeded => self.over_quota += 1,
            _ => {}
        }
    }
}
