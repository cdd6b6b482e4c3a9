//! Sends output that exceeds the terminal height to a pager.

use std::io::{self, Write};
use std::process::{Child, Stdio};

use crate::signals;

/// Falls back to cat if less is not installed.
const PAGER_DEFAULT: &str = "command -v less >/dev/null && exec less; exec cat";

/// Buffers output, and starts the pager only once it exceeds the terminal height. Dropping it flushes the buffer and
/// waits for the pager to exit.
pub(super) struct Pager {
    buffer: Vec<u8>,
    /// Lines remaining before the pager starts.
    lines_left: usize,
    pager: Option<Child>,
}

impl Pager {
    pub(super) fn new(lines: usize) -> Pager {
        // Reserve one line each for the prompt and the summary.
        Pager { buffer: Vec::new(), lines_left: lines.saturating_sub(2), pager: None }
    }

    /// Sends all output to a shell command.
    pub(super) fn pipe(line: &str) -> io::Result<Pager> {
        let program = signals::program(line).stdin(Stdio::piped()).spawn()?;
        Ok(Pager { buffer: Vec::new(), lines_left: 0, pager: Some(program) })
    }

    /// Starts `$PAGER`, or less by default.
    fn start() -> io::Result<Child> {
        let program = std::env::var("PAGER").ok().filter(|pager| !pager.trim().is_empty());
        // The trap keeps Ctrl-C from killing `sh` while the pager is still using the terminal.
        let mut command =
            signals::program(&program.map_or_else(|| PAGER_DEFAULT.to_owned(), |pager| format!("trap : INT; {pager}")));
        command.stdin(Stdio::piped());
        if std::env::var_os("LESS").is_none() {
            // Show colors, chop long lines, leave the text on screen, and show key hints.
            command.env("LESS", "RSXPs?e(END) .Space and the arrow keys scroll, q returns to the shell");
        }
        command.spawn()
    }
}

impl Write for Pager {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(input) = self.pager.as_mut().and_then(|pager| pager.stdin.as_mut()) {
            return input.write(bytes);
        }
        self.buffer.extend_from_slice(bytes);
        let lines = bytes.iter().filter(|byte| **byte == b'\n').count();
        match self.lines_left.checked_sub(lines) {
            Some(lines_left) => self.lines_left = lines_left,
            None => {
                self.pager = Some(Pager::start()?);
                let buffered = std::mem::take(&mut self.buffer);
                self.write_all(&buffered)?;
            }
        }
        Ok(bytes.len())
    }

    /// Does nothing, because the pager may not have started yet.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Pager {
    fn drop(&mut self) {
        // If this fails the terminal is closed, so the error could not be shown either.
        let _ = io::stdout().write_all(&self.buffer).and_then(|()| io::stdout().flush());
        // Waiting closes its input first. The program reports its own errors.
        let _ = self.pager.as_mut().map(Child::wait);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_output_that_fits() {
        let mut pager = Pager::new(5);
        pager.write_all(b"1\n2\n3\n").unwrap();
        assert!(pager.pager.is_none());
        pager.buffer.clear();
        assert_eq!(pager.lines_left, 0);
    }
}
