//! What a replica knows of the continuous backup.

use std::sync::Mutex;
use std::time::Instant;

use d3b::api::backup::BackupStatus;

use crate::settings::BackupSettings;

/// The path at which other replicas get [`BackupState::status`] as JSON.
pub(crate) const STATUS_PATH: &str = "/backup";

pub(crate) struct BackupState {
    /// `None` if this replica makes no continuous backups.
    pub settings: Option<BackupSettings>,
    /// The status, and when its age was right.
    known: Mutex<(BackupStatus, Instant)>,
}

impl BackupState {
    pub fn new(settings: Option<BackupSettings>) -> BackupState {
        let url = settings.as_ref().map(|settings| settings.url.clone()).unwrap_or_default();
        BackupState { settings, known: Mutex::new((BackupStatus { url, ..BackupStatus::default() }, Instant::now())) }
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
        (status.uploader, status.problem) = (told.uploader, told.problem);
        status.settled = status.settled.max(told.settled);
        if told.slot.is_some() {
            (status.slot, status.age_ms, *at) = (told.slot, told.age_ms, Instant::now());
        }
    }
}
