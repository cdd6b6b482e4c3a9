//! Planted bugs, which the simulator must find. Without the feature `planted-bugs` the checks compile to nothing.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupBug {
    /// A restore counts on one uploader. It applies twice what a paused uploader and its successor have both stored.
    OneUploaderAssumed,
    /// A restore passes over a part of the log that is missing in the middle.
    GapIgnored,
    /// The keeper lets the log go as soon as the store has acknowledged it.
    SettledAtOnce,
    /// The keeper deletes what a restore reads.
    ReaderIgnored,
    /// A restore does not compare marks, and mixes the histories of a cluster and its clone.
    ForkIgnored,
}

#[cfg(feature = "planted-bugs")]
thread_local! {
    /// The bug of this thread.
    pub static PLANTED: std::cell::Cell<Option<BackupBug>> = const { std::cell::Cell::new(None) };
}

impl BackupBug {
    pub(crate) fn is_planted(self) -> bool {
        #[cfg(feature = "planted-bugs")]
        let planted = PLANTED.get();
        #[cfg(not(feature = "planted-bugs"))]
        let planted = None;
        planted == Some(self)
    }
}
