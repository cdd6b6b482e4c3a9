//! A model of the replicated log with tiny databases, and of rebuilding them in a restore.

use std::collections::HashMap;

use d3b::{ApiError, BlobReference, Digest};
use d3b_backup::repository::{BackupFile, EntryScope, LoggedEntry};
use d3b_backup::restore::RestorePlan;

use d3b_tests::rng::Random;

pub(super) const NAMES: [&str; 3] = ["a", "b", "c"];

/// The first byte is the content of the database's media file, or 0. The rest is a digest of its entries.
pub(super) type TinyDatabase = [u8; 32];

#[derive(Clone)]
pub(super) struct AgreedLog {
    /// Entries, starting at slot 1. Each holds a database index, the content of a new media file or 0, and a seed.
    pub entries: Vec<LoggedEntry>,
    /// The databases after each slot, starting at slot 0.
    pub states: Vec<[TinyDatabase; 3]>,
    pub voided: Vec<u64>,
    /// The first slot that the replicas still have.
    pub base: u64,
    pub settled: u64,
    pub term: u64,
}

pub(super) fn blob_of(content: &[u8]) -> BlobReference {
    BlobReference { digest: Digest::of(content), size: content.len() as u64 }
}

pub(super) fn media_of(content: u8) -> Option<BlobReference> {
    (content > 0).then(|| blob_of(&[content]))
}

fn apply(database: &mut TinyDatabase, entry: &[u8]) {
    let media = if entry[1] > 0 { entry[1] } else { database[0] };
    *database = Digest::of(&[database.as_slice(), entry].concat()).0;
    database[0] = media;
}

impl AgreedLog {
    pub fn new() -> AgreedLog {
        AgreedLog { entries: Vec::new(), states: vec![[[0; 32]; 3]], voided: Vec::new(), base: 1, settled: 0, term: 0 }
    }

    pub fn chosen(&self) -> u64 {
        self.entries.len() as u64
    }

    /// The last slot at or before the given time.
    pub fn slot_at(&self, time_ms: u64) -> u64 {
        self.entries.partition_point(|entry| entry.time_ms <= time_ms) as u64
    }

    pub fn choose(&mut self, random: &mut Random, time_ms: u64, is_void: bool) {
        let db = random.below(15).saturating_sub(2).min(2) as usize;
        let tag = self.chosen() + 1;
        let media = if random.percent(20) { random.between(1, 12) as u8 } else { 0 };
        let bytes = [[db as u8, media].as_slice(), &random.word().to_le_bytes()].concat();
        let mut state = self.states[self.entries.len()];
        if is_void {
            self.voided.push(tag);
        } else {
            apply(&mut state[db], &bytes);
        }
        self.states.push(state);
        let file = media_of(media).map(|blob| BackupFile { blob, tag, db: Some(NAMES[db].to_owned()), is_media: true });
        let scope = EntryScope::Database(NAMES[db].to_owned());
        self.entries.push(LoggedEntry {
            time_ms,
            bytes: bytes.into(),
            files: file.into_iter().collect(),
            scope,
            recorded: None,
        });
    }

    /// The content of a media file, if the log or a database refers to it.
    pub fn file(&self, blob: &BlobReference) -> Option<u8> {
        let logged = self.entries[self.base as usize - 1..].iter().map(|entry| entry.bytes[1]);
        let stored = self.states[self.base as usize].map(|database| database[0]);
        logged.chain(stored).rfind(|content| media_of(*content) == Some(*blob))
    }
}

/// Rebuilds the databases from a restore plan. A database whose media file is missing is `None`.
pub(super) fn rebuild(plan: &RestorePlan) -> Result<[Option<TinyDatabase>; 3], ApiError> {
    let mut log = Vec::new();
    let mut contents = HashMap::<Digest, Vec<u8>>::new();
    let files = plan.read_log(false, |slot, entry| {
        log.extend((!plan.voided.contains(&slot)).then(|| (slot, entry.bytes.clone())));
        Ok::<(), ApiError>(())
    })?;
    for file in &files {
        plan.read_file(file, |part| {
            contents.entry(file.blob.digest).or_default().extend(part);
            Ok::<(), ApiError>(())
        })?;
    }
    Ok([0, 1, 2].map(|db| {
        let copy = plan.snapshot.header.databases.iter().find(|it| it.name == NAMES[db])?;
        let mut database: TinyDatabase = contents.get(&copy.file.sha256)?.as_slice().try_into().ok()?;
        for (_, entry) in log.iter().filter(|(slot, entry)| *slot > copy.slot && usize::from(entry[0]) == db) {
            apply(&mut database, entry);
        }
        media_of(database[0]).is_none_or(|it| contents.get(&it.digest) == Some(&vec![database[0]])).then_some(database)
    }))
}
