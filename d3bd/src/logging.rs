//! The log of the process: lines of text or JSON on standard error. The newest lines are also kept in memory, for bug
//! reports.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::VecDeque;
use std::io::{self, IsTerminal as _, Write};
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use d3b::time::{now_ms, rfc3339};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// How many lines are kept.
const LINES_MAX: usize = 1_000;
/// The longest line that is kept whole, in bytes.
const LINE_BYTES_MAX: usize = 4_000;
/// How long a thread waits until its line is printed.
const PATIENCE: Duration = Duration::from_millis(100);
/// How long the end of the process waits until everything is printed.
const LAST_TIMEOUT: Duration = Duration::from_secs(1);
/// How many lines may wait to be printed.
const WAITING_MAX: usize = 1_000;

static RECENT: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());
/// Prints the log, once it has begun.
static PRINTER: OnceLock<Printer> = OnceLock::new();

/// The form of the lines of the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    Text,
    Json,
}

impl FromStr for LogFormat {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<LogFormat, &'static str> {
        match text {
            "text" => Ok(LogFormat::Text),
            "json" => Ok(LogFormat::Json),
            _ => Err("must be text or json"),
        }
    }
}

/// Begins to log. Must be called once.
///
/// # Errors
/// The system refused a thread.
pub fn start(format: LogFormat, level: Targets) -> io::Result<()> {
    let _ = PRINTER.set(Printer::start(io::stderr())?);
    // Rust's own panic hook writes to standard error. If that is not read, the write blocks, and the thread that panics
    // never ends. Then the replica would not notice the panic.
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = Some(Backtrace::capture()).filter(|trace| trace.status() == BacktraceStatus::Captured);
        let backtrace = backtrace.map_or_else(String::new, |trace| format!("\n{trace}"));
        tracing::error!(thread = std::thread::current().name(), "{panic}{backtrace}");
    }));
    // The journal adds the time itself.
    let add_time = format == LogFormat::Text && std::env::var_os("JOURNAL_STREAM").is_some();
    let log = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::TRACE)
        .with_writer(move || LogQueue { add_time })
        .with_target(false)
        .with_ansi(format == LogFormat::Text && io::stderr().is_terminal());
    match format {
        LogFormat::Json => {
            let log = log.json().flatten_event(true).with_current_span(false).with_span_list(false);
            log.finish().with(level).init();
        }
        LogFormat::Text if add_time => log.without_time().finish().with(level).init(),
        LogFormat::Text => log.finish().with(level).init(),
    }
    Ok(())
}

/// Prints the last text of the process after all lines of the log.
pub fn finish(text: &str) {
    if let Some(printer) = PRINTER.get() {
        let _ = printer.send(text.as_bytes()).map(|printed| printed.recv_timeout(LAST_TIMEOUT));
    } else {
        // If standard error is closed, the exit code still tells what happened.
        let _ = io::stderr().write_all(text.as_bytes());
    }
}

/// The newest lines of the log.
pub fn recent() -> Vec<String> {
    lines().iter().cloned().collect()
}

fn lines() -> MutexGuard<'static, VecDeque<String>> {
    RECENT.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A line that waits to be printed. When it is dropped, the thread that logged it goes on.
struct LogLine {
    text: Vec<u8>,
    _waits: SyncSender<()>,
}

/// A thread that writes lines to standard error.
///
/// Such a write blocks if the terminal has stopped after Ctrl-S, or if a pager reads no further. If the thread of the
/// driver wrote by itself, the whole replica would stop then. Normally, a thread that logs still waits until its line is
/// written, so that the last lines are there if the process is killed.
struct Printer {
    lines: SyncSender<LogLine>,
    /// A line was not written within [`PATIENCE`], and none since. Meanwhile, threads that log do not wait.
    is_stuck: Arc<AtomicBool>,
    left_out: Arc<AtomicU64>,
}

impl Printer {
    fn start(mut output: impl Write + Send + 'static) -> io::Result<Printer> {
        let (lines, waiting) = sync_channel::<LogLine>(WAITING_MAX);
        let printer = Printer { lines, is_stuck: Arc::default(), left_out: Arc::default() };
        let is_stuck = Arc::clone(&printer.is_stuck);
        let left_out = Arc::clone(&printer.left_out);
        let print_all = move || {
            for line in waiting {
                // The output may be closed. The lines that are kept in memory do not need it.
                let _ = output.write_all(&line.text);
                let lines = left_out.swap(0, Ordering::Relaxed);
                if lines > 0 {
                    tracing::warn!(lines, "the log was not read for a while, so lines are missing here");
                }
                is_stuck.store(false, Ordering::Relaxed);
            }
        };
        std::thread::Builder::new().name("d3bd-print".to_owned()).spawn(print_all)?;
        Ok(printer)
    }

    /// Prints a line, or leaves it out if too many wait.
    fn print(&self, text: &[u8]) {
        let Some(printed) = self.send(text) else { return };
        if !self.is_stuck.load(Ordering::Relaxed) && printed.recv_timeout(PATIENCE) == Err(RecvTimeoutError::Timeout) {
            self.is_stuck.store(true, Ordering::Relaxed);
        }
    }

    /// Gives a line to the thread. The receiver is disconnected when the line is printed.
    fn send(&self, text: &[u8]) -> Option<Receiver<()>> {
        let (waits, printed) = sync_channel(0);
        let sent = self.lines.try_send(LogLine { text: text.to_owned(), _waits: waits });
        if sent.is_err() {
            self.left_out.fetch_add(1, Ordering::Relaxed);
        }
        sent.ok().map(|()| printed)
    }
}

struct LogQueue {
    /// Whether the lines that are kept need a time, because those on standard error have none.
    add_time: bool,
}

impl Write for LogQueue {
    /// Gets a whole line in each call.
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut kept = String::new();
        if self.add_time {
            kept = rfc3339(now_ms()) + " ";
        }
        kept += &plain(String::from_utf8_lossy(line).trim_end());
        let mut lines = lines();
        if lines.len() >= LINES_MAX {
            lines.pop_front();
        }
        lines.push_back(d3b::beginning(&kept, LINE_BYTES_MAX).to_owned());
        drop(lines);
        if let Some(printer) = PRINTER.get() {
            printer.print(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A line without its colours, each of which is `ESC[...m`.
fn plain(line: &str) -> String {
    let mut parts = line.split('\x1b');
    let first = parts.next().unwrap_or_default();
    parts.fold(first.to_owned(), |text, part| text + part.split_once('m').map_or("", |(_, rest)| rest))
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn the_newest_lines_are_kept_without_colours() {
        let mut log = LogQueue { add_time: false };
        for number in 0..LINES_MAX + 3 {
            log.write_all(format!("\x1b[2mmoment\x1b[0m {number}\n").as_bytes()).unwrap();
        }
        let lines = recent();
        assert_eq!((lines.len(), lines[0].as_str()), (LINES_MAX, "moment 3"));
    }

    #[test]
    fn nobody_waits_for_a_reader_that_has_stopped() {
        let (mut reader, writer) = io::pipe().unwrap();
        let printer = Printer::start(writer).unwrap();
        let line = [vec![b'x'; 999], vec![b'\n']].concat();
        const LINES: u64 = 3_000;
        (0..LINES).for_each(|_| printer.print(&line));
        let left_out = printer.left_out.load(Ordering::Relaxed);
        assert!(left_out > 0 && left_out < LINES - WAITING_MAX as u64, "{left_out}");
        drop(printer);
        let mut read = String::new();
        reader.read_to_string(&mut read).unwrap();
        assert_eq!(read.lines().count() as u64, LINES - left_out);
    }
}
