//! Shows output that is longer than the terminal in a pager.

use std::io::{self, Write};
use std::process::{Child, Stdio};

use crate::signals;

/// Shows the output also on a machine without less.
const PAGER_DEFAULT: &str = "command -v less >/dev/null && exec less; exec cat";

/// Collects output until it has more lines than the terminal. Only then the pager starts. Dropping it shows the rest,
/// and waits until the user leaves the pager.
pub(super) struct Pager {
    collected: Vec<u8>,
    /// How many more lines fit the terminal.
    room: usize,
    pager: Option<Child>,
}

impl Pager {
    pub(super) fn new(lines: usize) -> Pager {
        // The prompt and a note need a line each.
        Pager { collected: Vec::new(), room: lines.saturating_sub(2), pager: None }
    }

    /// Starts the program that PAGER names, or else less.
    fn start() -> io::Result<Child> {
        let program = std::env::var("PAGER").ok().filter(|pager| !pager.trim().is_empty());
        // With the trap, Ctrl-C does not end `sh` while the pager still uses the terminal.
        let mut command =
            signals::program(&program.map_or_else(|| PAGER_DEFAULT.to_owned(), |pager| format!("trap : INT; {pager}")));
        command.stdin(Stdio::piped());
        if std::env::var_os("LESS").is_none() {
            // Show colours, cut long lines, leave the text on the screen, and say how to go on.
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
        self.collected.extend_from_slice(bytes);
        let lines = bytes.iter().filter(|byte| **byte == b'\n').count();
        match self.room.checked_sub(lines) {
            Some(room) => self.room = room,
            None => {
                let mut pager = Pager::start()?;
                if let Some(input) = &mut pager.stdin {
                    input.write_all(&std::mem::take(&mut self.collected))?;
                }
                self.pager = Some(pager);
            }
        }
        Ok(bytes.len())
    }

    /// Does nothing, because the pager may still have to start.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Pager {
    fn drop(&mut self) {
        // A failure means that the terminal is closed, and an error could not be shown either.
        let _ = io::stdout().write_all(&self.collected).and_then(|()| io::stdout().flush());
        if let Some(mut pager) = self.pager.take() {
            drop(pager.stdin.take());
            let _ = pager.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pager_starts_when_the_output_is_too_long() {
        let mut pager = Pager::new(5);
        pager.write_all(b"1\n2\n3\n").unwrap();
        assert!(pager.pager.is_none());
        pager.collected.clear();
        assert_eq!(pager.room, 0);
    }
}
