//! Process logging to stderr, as text or JSON. Recent lines are also kept in memory for bug reports.

mod recurring;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, IsTerminal as _, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, LazyLock, Mutex, OnceLock};
use std::time::Duration;

use d3b::lock;
use d3b::time::{now_ms, rfc3339};
use tracing::{Level, Metadata};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::{Layer as _, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use recurring::SuppressRepeats;

/// Number of recent lines kept in memory.
const LINES_MAX: usize = 1_000;
/// Lines kept in memory are truncated to this length.
const LINE_BYTES_MAX: usize = 4_000;
/// How long a logging thread waits for its line to be written.
const WRITE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long to wait for pending lines at exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Capacity of the output queue, in lines.
const QUEUE_CAPACITY: usize = 1_000;

static RECENT: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());
/// Set by [`start`].
static PRINTER: OnceLock<Printer> = OnceLock::new();
/// Whether stderr is connected to the journal. The variable alone is not enough, because a child process inherits it
/// even if its stderr is redirected; see systemd.exec(5).
static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
    rustix::fs::fstat(io::stderr()).is_ok_and(|stderr| stream == format!("{}:{}", stderr.st_dev, stderr.st_ino))
});

/// The log output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    Text,
    Json,
}

/// Initializes logging. Must be called only once.
///
/// # Errors
///
/// Fails if the output thread cannot be spawned.
pub fn start(format: LogFormat, level: Targets) -> io::Result<()> {
    let _ = PRINTER.set(Printer::start(io::stderr())?);
    // The default panic hook writes directly to stderr. If stderr is blocked, the panicking thread would never exit and
    // the replica would not detect the panic.
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = Some(Backtrace::capture()).filter(|trace| trace.status() == BacktraceStatus::Captured);
        let backtrace = backtrace.map_or_else(String::new, |trace| format!("\n{trace}"));
        tracing::error!(thread = std::thread::current().name(), "{panic}{backtrace}");
    }));
    let log = tracing_subscriber::fmt::layer().with_writer(LogOutput).with_target(false);
    let log = log.with_ansi(format == LogFormat::Text && io::stderr().is_terminal());
    // journald adds its own timestamps.
    let log = match format {
        LogFormat::Json => {
            let log = log.json().flatten_event(true).with_current_span(false).with_span_list(false);
            if *IS_JOURNAL { log.without_time().boxed() } else { log.boxed() }
        }
        LogFormat::Text if *IS_JOURNAL => log.without_time().boxed(),
        LogFormat::Text => log.boxed(),
    };
    tracing_subscriber::registry().with(log).with(level).with(SuppressRepeats::default()).init();
    Ok(())
}

/// Writes the process's final error message, which may be empty, after all pending log lines.
pub fn finish(text: &str) {
    let text = for_stderr(text.as_bytes(), Level::ERROR);
    if let Some(printer) = PRINTER.get() {
        let _ = printer.send(&text).map(|printed| printed.recv_timeout(FLUSH_TIMEOUT));
    } else {
        // If stderr is closed, the exit code still reports the failure.
        let _ = io::stderr().write_all(&text);
    }
}

/// Returns whether stderr is connected to the systemd journal.
pub fn is_journal() -> bool {
    *IS_JOURNAL
}

/// Prefixes each line with its syslog priority if stderr is the journal, which stores every line as a separate entry;
/// see sd-daemon(3).
fn for_stderr(text: &[u8], level: Level) -> Vec<u8> {
    let prefix: &[u8] = match level {
        _ if !*IS_JOURNAL => b"",
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    };
    text.split_inclusive(|byte| *byte == b'\n').flat_map(|line| [prefix, line]).collect::<Vec<_>>().concat()
}

/// Returns the most recent log lines.
pub fn recent() -> Vec<String> {
    lock(&RECENT).iter().cloned().collect()
}

/// A queued line. Dropping it unblocks the thread that logged it.
struct LogLine {
    text: Vec<u8>,
    _waits: SyncSender<()>,
}

/// A background thread that writes lines to stderr.
///
/// Writes can block indefinitely, for example after Ctrl-S or when a pager stops reading. A blocked driver thread would
/// halt the whole replica. Logging threads still wait briefly for their line to be written, so that the last lines
/// survive if the process is killed.
struct Printer {
    lines: SyncSender<LogLine>,
    /// Set when a line is not written within [`WRITE_TIMEOUT`], and cleared by the next completed write. While it is
    /// set, logging threads do not wait.
    is_stuck: Arc<AtomicBool>,
    dropped: Arc<AtomicU64>,
}

impl Printer {
    fn start(mut output: impl Write + Send + 'static) -> io::Result<Printer> {
        let (lines, waiting) = sync_channel::<LogLine>(QUEUE_CAPACITY);
        let printer = Printer { lines, is_stuck: Arc::default(), dropped: Arc::default() };
        let is_stuck = Arc::clone(&printer.is_stuck);
        let dropped = Arc::clone(&printer.dropped);
        let print_all = move || {
            for line in waiting {
                // Ignore errors: stderr may be closed, and the in-memory buffer does not depend on it.
                let _ = output.write_all(&line.text);
                let lines = dropped.swap(0, Ordering::Relaxed);
                if lines > 0 {
                    tracing::warn!(lines, "dropped log lines because stderr was blocked");
                }
                is_stuck.store(false, Ordering::Relaxed);
            }
        };
        d3b::thread::Builder::new("d3bd-print").spawn(print_all)?;
        Ok(printer)
    }

    /// Writes a line, or drops it if the queue is full.
    fn print(&self, text: &[u8]) {
        let Some(printed) = self.send(text) else { return };
        if !self.is_stuck.load(Ordering::Relaxed)
            && printed.recv_timeout(WRITE_TIMEOUT) == Err(RecvTimeoutError::Timeout)
        {
            self.is_stuck.store(true, Ordering::Relaxed);
        }
    }

    /// Queues a line. The returned receiver disconnects once the line has been written.
    fn send(&self, text: &[u8]) -> Option<Receiver<()>> {
        let (waits, printed) = sync_channel(0);
        let sent = self.lines.try_send(LogLine { text: text.to_owned(), _waits: waits });
        if sent.is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        sent.ok().map(|()| printed)
    }
}

struct LogOutput;

impl MakeWriter<'_> for LogOutput {
    type Writer = LogQueue;

    fn make_writer(&self) -> LogQueue {
        LogQueue { level: Level::INFO }
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> LogQueue {
        LogQueue { level: *event.level() }
    }
}

struct LogQueue {
    level: Level,
}

impl Write for LogQueue {
    /// Each call receives one complete event.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // Bug reports need the timestamp that the journal's lines omit.
        let mut entry = if *IS_JOURNAL { rfc3339(now_ms()) + " " } else { String::new() };
        entry += &strip_colors(String::from_utf8_lossy(line).trim_end());
        let mut lines = lock(&RECENT);
        if lines.len() >= LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(d3b::truncate_bytes(&entry, LINE_BYTES_MAX).to_owned());
        drop(lines);
        if let Some(printer) = PRINTER.get() {
            printer.print(&for_stderr(line, self.level));
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Strips ANSI color sequences (`ESC[...m`).
fn strip_colors(line: &str) -> String {
    let mut parts = line.split('\x1b');
    let first = parts.next().unwrap_or_default();
    parts.fold(first.to_owned(), |text, part| text + part.split_once('m').map_or("", |(_, rest)| rest))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn keeps_recent_lines_without_colors() {
        let mut log = LogQueue { level: Level::INFO };
        for number in 0..LINES_MAX + 3 {
            log.write_all(format!("\x1b[2mmoment\x1b[0m {number}\n").as_bytes()).unwrap();
        }
        let lines = recent();
        assert_eq!((lines.len(), lines[0].as_str()), (LINES_MAX, "moment 3"));
    }

    #[test]
    fn drops_lines_when_output_is_blocked() {
        let (mut reader, writer) = io::pipe().unwrap();
        let printer = Printer::start(writer).unwrap();
        let line = [vec![b'x'; 999], vec![b'\n']].concat();
        const LINES: u64 = 3_000;
        (0..LINES).for_each(|_| printer.print(&line));
        let dropped = printer.dropped.load(Ordering::Relaxed);
        assert!(dropped > 0 && dropped < LINES - QUEUE_CAPACITY as u64, "{dropped}");
        drop(printer);
        let mut read = String::new();
        reader.read_to_string(&mut read).unwrap();
        assert_eq!(read.lines().count() as u64, LINES - dropped);
    }
}
