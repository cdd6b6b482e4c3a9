//! A replica's view of the continuous backup.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use d3b::Slot;
use d3b::api::backup::BackupStatus;
use d3b::lock;
use d3b_engine::Readers;

use crate::settings::BackupSettings;
use crate::storage::log::LogReader;

/// Peer endpoint that serves [`BackupState::status`] as JSON.
pub(crate) const STATUS_PATH: &str = "/backup";
/// Peer endpoint that serves [`BackupState::lend`]. The slot is appended to the path.
pub(crate) const LOG_PATH: &str = "/backup/log/";
/// Size of a log segment in bytes, unless a single entry is larger.
pub(crate) const SEGMENT_BYTES: usize = 4 << 20;

/// How often [`BackupState::wait_for`] checks the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) struct BackupState {
    /// `None` if continuous backup is not configured on this replica.
    pub settings: Option<BackupSettings>,
    /// The status, and the instant at which its `age_ms` was measured.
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

    /// Encodes the record at `slot` and a segment of the chosen records after it. Returns `None` if they are not
    /// available. Blocks.
    pub fn lend(&self, slot: Slot) -> Option<Vec<u8>> {
        let chosen = self.readers.progress.queued();
        if slot >= chosen {
            return None;
        }
        let mut records = self.log.records(slot, slot, 0).ok()?;
        records.extend(self.log.records(slot.next(), chosen, SEGMENT_BYTES).ok()?);
        postcard::to_vec(&records).ok()
    }

    pub fn status(&self) -> Option<BackupStatus> {
        let (status, at) = &*lock(&self.known);
        let age_ms = status.age_ms.saturating_add(at.elapsed().as_millis() as u64);
        self.settings.as_ref().map(|_| BackupStatus { age_ms, ..status.clone() })
    }

    /// Waits until the backup has reached `slot`, unless it is already lagging or `deadline` passes.
    pub async fn wait_for(&self, slot: Slot, deadline: Instant) {
        while self.status().is_some_and(|it| !it.is_late() && it.slot < Some(slot.0)) && Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Merges in the leader's status. A new leader may have less information than this replica.
    pub fn learn(&self, reported: Option<BackupStatus>) {
        let (status, at) = &mut *lock(&self.known);
        let Some(reported) = reported.filter(|reported| reported.url == status.url) else {
            status.problem = Some("backup.url is unset or different on the leader".to_owned());
            return;
        };
        status.uploader = reported.uploader;
        status.problem = reported.problem;
        status.durable_slot = status.durable_slot.max(reported.durable_slot);
        if reported.slot.is_some() {
            status.slot = reported.slot;
            status.age_ms = reported.age_ms;
            *at = Instant::now();
        }
    }
}
