//! Reloads TLS certificates when their files change or SIGHUP arrives, and reports their expiry.
//!
//! The files' contents are polled. Unlike inotify, this also works on network file systems and for the symlink swap
//! with which Kubernetes updates a Secret. A dedicated thread reads them, so a hung file system blocks nothing else.

use std::io::{self, Read as _};
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use d3b::api::Certificate;
use d3b_replica::tls::{Certificates, FileDigests, UnusableFile, Validity};
use sd_notify::NotifyState;

use crate::systemd;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Unusable files are reported after this many polls without a change. Until then, they are probably being replaced
/// one after the other.
const POLLS_BEFORE_ERROR: u32 = 5;

/// Handles SIGHUP and watches the files for the rest of the process's life.
pub(crate) fn start(certificates: Vec<Arc<Certificates>>) -> io::Result<()> {
    let (mut hang_ups, sender) = UnixStream::pair()?;
    hang_ups.set_read_timeout(Some(POLL_INTERVAL))?;
    signal_hook::low_level::pipe::register(libc::SIGHUP, sender)?;
    let mut watchers: Vec<Watcher> = certificates.into_iter().map(Watcher::new).collect();
    let watch = move || {
        loop {
            if hang_ups.read(&mut [0; 64]).is_ok() {
                if watchers.is_empty() {
                    tracing::info!("SIGHUP: no certificates to reload; restart to change other settings");
                }
                watchers.iter_mut().for_each(Watcher::reload_now);
                // `Type=notify-reload` requires both notifications after SIGHUP.
                if let Ok(time) = NotifyState::monotonic_usec_now() {
                    systemd::notify(&[NotifyState::Reloading, time]);
                }
                systemd::notify(&[NotifyState::Ready]);
            } else {
                watchers.iter_mut().for_each(Watcher::poll);
            }
            watchers.iter_mut().for_each(Watcher::report_expiry);
        }
    };
    d3b::thread::Builder::new("d3bd-reload").spawn(watch).map(drop)
}

struct Watcher {
    certificates: Arc<Certificates>,
    /// The contents at the last poll.
    seen: FileDigests,
    /// For how many polls `seen` has been unchanged, or `None` once it is loaded.
    pending_polls: Option<u32>,
    reported_validity: Validity,
}

impl Watcher {
    fn new(certificates: Arc<Certificates>) -> Watcher {
        Watcher { seen: certificates.digests(), certificates, pending_polls: None, reported_validity: Validity::Valid }
    }

    /// Loads changed files once two polls agree, because a partly written CA bundle or chain can be valid.
    fn poll(&mut self) {
        let contents = self.certificates.files.digests();
        if contents != self.seen {
            self.seen = contents;
            self.pending_polls = Some(0);
            return;
        }
        let Some(polls) = self.pending_polls else { return };
        self.pending_polls = Some(polls.saturating_add(1));
        if let Err(error) = self.reload()
            && polls == POLLS_BEFORE_ERROR
        {
            report(&error);
        }
    }

    fn reload_now(&mut self) {
        self.seen = self.certificates.files.digests();
        self.pending_polls = Some(POLLS_BEFORE_ERROR + 1);
        if let Err(error) = self.reload() {
            report(&error);
        }
    }

    fn reload(&mut self) -> Result<(), UnusableFile> {
        self.certificates.reload()?;
        self.pending_polls = None;
        let Certificate { purpose, expires, .. } = self.certificates.to_api();
        let file = self.certificates.files.certificate.display();
        tracing::info!(purpose, %file, expires, "reloaded the TLS certificate for new connections");
        Ok(())
    }

    fn report_expiry(&mut self) {
        let validity = self.certificates.validity();
        if std::mem::replace(&mut self.reported_validity, validity) == validity {
            return;
        }
        let Certificate { purpose, expires, .. } = self.certificates.to_api();
        let file = self.certificates.files.certificate.display();
        let hint = "renew it, for example with `d3bd cert node --force`; the new files are loaded automatically";
        match validity {
            Validity::Valid => tracing::info!(purpose, %file, expires, "TLS certificate was renewed"),
            Validity::ExpiresSoon => tracing::warn!(purpose, %file, expires, hint, "TLS certificate expires soon"),
            Validity::Expired => tracing::error!(purpose, %file, expires, hint, "TLS certificate has expired"),
        }
    }
}

fn report(error: &UnusableFile) {
    let UnusableFile { setting, problem, hint } = error;
    tracing::error!(setting, %problem, hint, "cannot reload the TLS certificate; keeping the old one");
}
