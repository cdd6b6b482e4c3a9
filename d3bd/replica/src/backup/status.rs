//! What a replica knows of the continuous backup.

use std::sync::Mutex;
use std::time::Instant;

use d3b::Slot;
use d3b::api::backup::BackupStatus;
use d3b_engine::Readers;

use crate::settings::BackupSettings;
use crate::storage::log::LogReader;

/// The path at which other replicas get [`BackupState::status`] as JSON.
pub(crate) const STATUS_PATH: &str = "/backup";
/// With a slot after it, the path at which the uploader gets [`BackupState::lend`].
pub(crate) const LOG_PATH: &str = "/backup/log/";
/// How many bytes of entries a segment has, unless one entry is larger.
pub(crate) const SEGMENT_BYTES: usize = 4 << 20;

pub(crate) struct BackupState {
    /// `None` if this replica makes no continuous backups.
    pub settings: Option<BackupSettings>,
    /// The status, and when its age was right.
    known: Mutex<(BackupStatus, Instant)>,
    log: LogReader,
    readers: Readers,
}

impl BackupState {
    pub fn new(settings: Option<BackupSettings>, log: LogReader, readers: Readers) -> BackupState {
        let url = settings.as_ref().map(|settings| settings.url.clone()).unwrap_or_default();
        let known = Mutex::new((BackupStatus { url, ..BackupStatus::default() }, Instant::now()));
        BackupState { settings, known, log, readers }
    }

    /// The record at a slot and a segment of chosen ones after it, encoded; `None` if this replica lacks them. Blocks.
    pub fn lend(&self, slot: Slot) -> Option<Vec<u8>> {
        let chosen = self.readers.progress().queued();
        if slot >= chosen {
            return None;
        }
        let mut records = self.log.records(slot, slot, 0).ok()?;
        records.extend(self.log.records(slot.next(), chosen, SEGMENT_BYTES).ok()?);
        postcard::to_allocvec(&records).ok()
    }

    pub fn status(&self) -> Option<BackupStatus> {
        let (status, at) = &*self.known.lock().expect("no panic while held");
        let age_ms = status.age_ms.saturating_add(at.elapsed().as_millis() as u64);
        self.settings.as_ref().map(|_| BackupStatus { age_ms, ..status.clone() })
    }

    /// Takes the status of the leader. A new one may know less than this replica does.
    pub fn learn(&self, told: Option<BackupStatus>) {
        let (status, at) = &mut *self.known.lock().expect("no panic while held");
        let Some(told) = told.filter(|told| told.url == status.url) else {
            status.problem = Some("the leader has another backup.url, or none".to_owned());
            return;
        };
        status.uploader = told.uploader;
        status.problem = told.problem;
        status.settled = status.settled.max(told.settled);
        if told.slot.is_some() {
            status.slot = told.slot;
            status.age_ms = told.age_ms;
            *at = Instant::now();
        }
    }
}
