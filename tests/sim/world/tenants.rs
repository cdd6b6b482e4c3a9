//! A workload for the real engine in which tenant databases are renamed, replaced, branched, rolled back and dropped, and change
//! quotas, while clients write to them.
//!
//! Each replica must resolve a write's name and quota as of its slot, in any job order and after any crash, and must
//! recognize a resent request after its database was replaced. At the end, a fresh engine applies the chosen log one entry
//! at a time. The requests that succeed there drive a [`TenantModel`], which predicts the rows of every tenant and copy.

use std::collections::BTreeMap;
use std::collections::btree_map::Range;
use std::path::PathBuf;

use d3b::api::usage::QuotaSetting;
use d3b::lineage::{Parent, RestoreOrigin};
use d3b::{
    Batch, BlobReference, CatalogueChange, Code, DatabaseId, Digest, FileId, IdempotencyKey, InsertMode, Operation,
    OperationResult, Origin, Outcome, Slot, command,
};
use d3b_driver::entries::chosen_entry;
use d3b_engine::{Blobs, Engine, Options};
use d3b_paxos::types::{Ballot, Entry, Record};
use tempfile::TempDir;

use super::disk::BlobFiles;
use super::engine::temporary_directory;
use super::machine::Machine;
use super::oracle::{Violation, ensure};
use super::workload::{self, TOKEN};
use super::world::World;
use d3b_tests::rng::Random;

/// The names that tenants can have.
pub const NAMES: [&str; 3] = ["ann", "bob", "cyd"];

/// The requests that create the tenants.
pub const SET_UP: [TenantRequest; 4] = [
    TenantRequest::Create("ann"),
    TenantRequest::CreateTable("ann"),
    TenantRequest::Create("bob"),
    TenantRequest::CreateTable("bob"),
];

/// Share of responses that do not reach the client, which then resends its request if it has a key.
pub const LOST_RESPONSES_PERCENT: u64 = 25;

/// Each tenant's tokens in rowid order, by name.
pub type TenantRows = BTreeMap<String, Vec<u64>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TenantRequest {
    Create(&'static str),
    CreateTable(&'static str),
    /// Stores the request's token. Some inserts are bound to one database, like those of a Hrana stream.
    Insert(&'static str),
    /// Sets a quota in bytes, or removes it.
    Quota(&'static str, Option<u64>),
    Rename(&'static str, &'static str),
    /// Renames the first tenant over the second.
    Replace(&'static str, &'static str),
    /// Gives the second name to the latest copy taken under the first.
    Branch(&'static str, &'static str),
    /// Replaces the tenant with a recent copy taken under its name.
    Rollback(&'static str),
    /// Frees a name for renames and branches.
    Drop(&'static str),
}

impl TenantRequest {
    pub fn draw(random: &mut Random) -> TenantRequest {
        let name = *random.pick(&NAMES);
        match random.below(40) {
            0..5 => TenantRequest::Quota(name, *random.pick(&[None, None, Some(1), Some(4_400)])),
            5..12 => TenantRequest::Rename(name, random.pick::<&str>(&NAMES)),
            12..15 => TenantRequest::Branch(name, random.pick::<&str>(&NAMES)),
            15..19 => TenantRequest::Rollback(name),
            19 => TenantRequest::Drop(name),
            20..22 => TenantRequest::Replace(name, random.pick::<&str>(&NAMES)),
            _ => TenantRequest::Insert(name),
        }
    }
}

/// How often a run has reached each case.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TenantCoverage {
    pub inserted: u32,
    pub over_quota: u32,
    pub renamed: u32,
    pub replaced: u32,
    pub branched: u32,
    /// Rollbacks that changed a tenant's rows.
    pub rolled_back: u32,
    /// Inserts that were chosen again after another database had taken over the name.
    pub resent_to_successor: u32,
    /// Bound inserts that were rejected because their database had lost the name.
    pub outlived: u32,
}

/// A copy of a tenant's database.
#[derive(Debug)]
pub struct TenantCopy {
    pub name: &'static str,
    pub id: DatabaseId,
    /// The copy contains at least the entries up to this slot.
    pub after: Slot,
    /// The tokens that a query of the original returned.
    pub rows: Vec<u64>,
    pub blob: BlobReference,
    /// Holds the file `copy`.
    pub directory: TempDir,
}

#[derive(Debug)]
struct PreparedRequest {
    token: u64,
    request: TenantRequest,
    operation: Operation,
}

/// A run's tenant requests and the copies that they refer to.
#[derive(Debug, Default)]
pub struct Tenants {
    /// By token.
    requests: BTreeMap<u64, PreparedRequest>,
    /// The token of each attempt, by [`Origin::key`].
    attempts: BTreeMap<IdempotencyKey, u64>,
    /// Oldest first.
    copies: Vec<TenantCopy>,
    pub coverage: TenantCoverage,
}

impl<M: Machine> World<M> {
    /// Builds the operation that every attempt of a request sends. Returns `None` if there is no copy for it.
    pub(super) fn prepare_tenant_request(&mut self, request: TenantRequest, token: u64) -> Option<()> {
        let file_id = FileId::new(format!("tenant {token}")).expect("invalid file ID");
        let sql = |name, sql, arguments: &[u64], named| {
            Batch { statements: vec![workload::statement(sql, arguments, None)], named, ..Batch::default() }
                .on(workload::name(name))
        };
        let restore = |name, blob, origin| {
            Operation::from(CatalogueChange::RestoreDatabase {
                name: workload::name(name),
                owner: "1".to_owned(),
                file_id: file_id.clone(),
                blob,
                media: Vec::new(),
                origin: Box::new(origin),
            })
        };
        let operation = match request {
            TenantRequest::Create(name) => Operation::from(CatalogueChange::Upload {
                name: workload::name(name),
                owner: "1".to_owned(),
                file_id,
                blob: None,
                mode: InsertMode::Replace,
            }),
            TenantRequest::CreateTable(name) => sql(name, "CREATE TABLE done(token INTEGER)", &[], None),
            TenantRequest::Insert(name) => sql(name, TOKEN, &[token], self.draw_binding(name)),
            TenantRequest::Quota(name, bytes) => Operation::from(d3b::AccessChange::set_quota(
                Some(workload::name(name)),
                bytes.map_or(QuotaSetting::Default, QuotaSetting::AtMost),
            )),
            TenantRequest::Rename(name, to) | TenantRequest::Replace(name, to) => {
                Operation::from(CatalogueChange::Rename {
                    name: workload::name(name),
                    to: workload::name(to),
                    file_id,
                    replaces: matches!(request, TenantRequest::Replace(..)),
                })
            }
            TenantRequest::Branch(name, to) => {
                self.copy_tenant(name);
                let copy = self.tenants.copies.iter().rfind(|copy| copy.name == name)?;
                let parent = Parent { name: workload::name(name), root: copy.id, time_ms: 0 };
                restore(to, copy.blob, RestoreOrigin::Branch(parent))
            }
            TenantRequest::Rollback(name) => {
                let id = self.copy_tenant(name)?;
                let copies = self.tenants.copies.iter().rev().filter(|copy| copy.name == name);
                let recent: Vec<BlobReference> = copies.take(3).map(|copy| copy.blob).collect();
                restore(name, *self.random.pick(&recent), RestoreOrigin::Rollback(id))
            }
            TenantRequest::Drop(name) => {
                Operation::from(CatalogueChange::Delete { name: workload::name(name), discard_keys: false })
            }
        };
        self.tenants.requests.insert(token, PreparedRequest { token, request, operation });
        Some(())
    }

    /// Half of the time, returns a value for [`Batch::named`] from a random replica, which may be lagging.
    fn draw_binding(&mut self, name: &str) -> Option<Slot> {
        let ids = self.ids();
        let at = self.random.percent(50).then(|| *self.random.pick(&ids))?;
        self.nodes[&at].process.as_ref()?.machine.tenant_named(name)
    }

    /// Copies a tenant on a random replica that is up to date. Returns the ID of the original.
    fn copy_tenant(&mut self, name: &'static str) -> Option<DatabaseId> {
        let mut ids = self.ids();
        ids.retain(|id| self.nodes[id].is_awake() && self.nodes[id].applied() >= self.oracle.visible_slot());
        let at = (!ids.is_empty()).then(|| *self.random.pick(&ids))?;
        let copy = self.nodes[&at].process.as_ref()?.machine.copy_tenant(name)?;
        self.note(copy.blob.size, |_| format!("{at} copies {name} after slot {}: {:?}", copy.after, copy.rows));
        let id = copy.id;
        self.tenants.copies.push(copy);
        Some(id)
    }
}

impl Tenants {
    /// The operation of the request with this token, if it is a tenant request.
    pub fn operation(&self, token: u64) -> Option<&Operation> {
        self.requests.get(&token).map(|prepared| &prepared.operation)
    }

    /// Records an attempt, so that its entry can be recognized in the log.
    pub fn sent(&mut self, origin: Origin, token: u64) {
        if self.requests.contains_key(&token) {
            self.attempts.insert(origin.key(), token);
        }
    }

    fn copy(&self, digest: &Digest) -> Option<&TenantCopy> {
        self.copies.iter().find(|copy| copy.blob.digest == *digest)
    }

    /// Compares the final rows and every copy with the model. Returns the tokens of the requests that took effect.
    pub fn check(&mut self, chosen: Range<'_, Slot, Entry>, rows: &TenantRows) -> Result<Vec<u64>, Violation> {
        let model = self.replay(chosen)?;
        let expected: TenantRows = model.names.iter().map(|(name, id)| ((*name).to_owned(), model.rows(*id))).collect();
        ensure!(*rows == expected, "the tenants have rows {rows:?} instead of {expected:?}");
        for TenantCopy { name, id, after, rows, .. } in &self.copies {
            let all = model.rows(*id);
            let due = model.databases.get(id).into_iter().flatten().filter(|(slot, _)| slot <= after).count();
            ensure!(
                all.starts_with(rows) && rows.len() >= due,
                "after slot {after}, {name} had rows {rows:?} instead of at least the first {due} of {all:?}"
            );
        }
        self.coverage = model.coverage;
        Ok(model.succeeded.into_keys().collect())
    }

    /// Builds the model. The replicas cannot supply the outcomes, because crashes lose some of them.
    fn replay(&self, chosen: Range<'_, Slot, Entry>) -> Result<TenantModel, Violation> {
        let directory = temporary_directory();
        let mut engine = Engine::open(directory.path(), Options::default()).map_err(|fatal| fatal.to_string())?;
        let mut model = TenantModel::default();
        for (&slot, entry) in chosen {
            let record = Record { slot, ballot: Ballot::ZERO, entry: entry.clone() };
            let entry = chosen_entry(&record, false);
            let results = engine.apply(&[entry], self).map_err(|fatal| fatal.to_string())?.applied;
            let [result] = &results[..] else { return Err(Violation(format!("slot {slot} has results {results:?}"))) };
            let Some(Ok(command)) = entry.command.map(command::decode) else { continue };
            let Some(prepared) = self.attempts.get(&command.origin.key()).map(|token| &self.requests[token]) else {
                continue;
            };
            match &result.outcome {
                Some(outcome) if result.executed_at == slot => {
                    let copy = prepared.operation.blob().and_then(|blob| self.copy(&blob.digest));
                    model.apply(slot, prepared, copy, outcome)?;
                }
                _ => model.count_duplicate(prepared),
            }
        }
        Ok(model)
    }
}

impl Blobs for Tenants {
    fn path(&self, digest: &Digest) -> Option<PathBuf> {
        self.copy(digest).map(|copy| copy.directory.path().join("copy"))
    }

    fn set_aside(&self, digest: &Digest) {
        panic!("copy {digest} is corrupt");
    }
}

/// The blobs on one disk. Only copies of tenants have contents, which all disks share.
pub struct HeldBlobs<'a> {
    pub disk: &'a BlobFiles,
    pub tenants: &'a Tenants,
}

impl Blobs for HeldBlobs<'_> {
    fn path(&self, digest: &Digest) -> Option<PathBuf> {
        self.disk.holds(digest).then(|| self.tenants.path(digest).unwrap_or_default())
    }

    fn set_aside(&self, digest: &Digest) {
        self.tenants.set_aside(digest);
    }
}

/// The state that the successful requests must produce.
#[derive(Default)]
struct TenantModel {
    names: BTreeMap<&'static str, DatabaseId>,
    /// The slot in which each name was last taken.
    named: BTreeMap<&'static str, Slot>,
    /// The tokens of every database that has existed, each with the slot that put it there.
    databases: BTreeMap<DatabaseId, Vec<(Slot, u64)>>,
    /// The slot in which each request took effect, by token.
    succeeded: BTreeMap<u64, Slot>,
    coverage: TenantCoverage,
}

impl TenantModel {
    fn rows(&self, id: DatabaseId) -> Vec<u64> {
        self.databases.get(&id).into_iter().flatten().map(|(_, token)| *token).collect()
    }

    fn apply(
        &mut self,
        slot: Slot,
        prepared: &PreparedRequest,
        copy: Option<&TenantCopy>,
        outcome: &Outcome,
    ) -> Result<(), Violation> {
        let PreparedRequest { token, request, .. } = *prepared;
        let created = match outcome {
            Ok(OperationResult::Catalogue { id, .. }) => Some(*id),
            Ok(OperationResult::Results(_)) => None,
            Err(rejection) => {
                self.coverage.over_quota += u32::from(rejection.code == Code::QuotaExceeded);
                if let TenantRequest::Insert(name) = request
                    && rejection.code == Code::Conflict
                {
                    ensure!(
                        self.has_outlived(prepared, name),
                        "request {token} conflicts in slot {slot} with its own database"
                    );
                    self.coverage.outlived += 1;
                }
                return Ok(());
            }
        };
        if let Some(first) = self.succeeded.insert(token, slot) {
            return Err(Violation(format!("request {token}, {request:?}, took effect in slots {first} and {slot}")));
        }
        let is_possible = self.execute(slot, prepared, copy.map_or(&[], |copy| &copy.rows), created).is_some();
        ensure!(is_possible, "request {token}, {request:?}, should have failed in slot {slot}");
        Ok(())
    }

    /// Returns `None` if the request cannot succeed in the current state.
    fn execute(
        &mut self,
        slot: Slot,
        prepared: &PreparedRequest,
        copied: &[u64],
        created: Option<DatabaseId>,
    ) -> Option<()> {
        match prepared.request {
            TenantRequest::CreateTable(_) | TenantRequest::Quota(..) => {}
            TenantRequest::Create(name) => self.create(slot, name, created?, &[])?,
            TenantRequest::Insert(name) if self.has_outlived(prepared, name) => return None,
            TenantRequest::Insert(name) => {
                self.databases.get_mut(self.names.get(name)?)?.push((slot, prepared.token));
                self.coverage.inserted += 1;
            }
            TenantRequest::Rename(name, to) => {
                self.take_name(slot, to, *self.names.get(name)?)?;
                self.names.remove(name);
                self.coverage.renamed += 1;
            }
            TenantRequest::Replace(name, to) => {
                let id = self.names.remove(name)?;
                self.names.remove(to)?;
                self.take_name(slot, to, id)?;
                self.coverage.replaced += 1;
            }
            TenantRequest::Branch(_, to) => {
                self.create(slot, to, created?, copied)?;
                self.coverage.branched += 1;
            }
            TenantRequest::Rollback(name) => {
                let origin = prepared.operation.restore_origin()?;
                let replaced = self.names.remove(name).filter(|id| *origin == RestoreOrigin::Rollback(*id))?;
                self.create(slot, name, created?, copied)?;
                self.coverage.rolled_back += u32::from(self.rows(replaced) != copied);
            }
            TenantRequest::Drop(name) => _ = self.names.remove(name)?,
        }
        Some(())
    }

    fn create(&mut self, slot: Slot, name: &'static str, id: DatabaseId, rows: &[u64]) -> Option<()> {
        self.databases.insert(id, rows.iter().map(|token| (slot, *token)).collect());
        self.take_name(slot, name, id)
    }

    /// Returns `None` if the name is in use.
    fn take_name(&mut self, slot: Slot, name: &'static str, id: DatabaseId) -> Option<()> {
        self.named.insert(name, slot);
        self.names.insert(name, id).is_none().then_some(())
    }

    /// Whether a request is bound to an earlier holder of `name`.
    fn has_outlived(&self, prepared: &PreparedRequest, name: &str) -> bool {
        let bound = prepared.operation.batch().and_then(|batch| batch.named);
        bound.is_some_and(|bound| self.named.get(name) > Some(&bound))
    }

    fn count_duplicate(&mut self, prepared: &PreparedRequest) {
        if let TenantRequest::Insert(name) = prepared.request
            && let Some(slot) = self.succeeded.get(&prepared.token)
            && let Some(id) = self.names.get(name)
        {
            self.coverage.resent_to_successor += u32::from(!self.databases[id].contains(&(*slot, prepared.token)));
        }
    }
}
