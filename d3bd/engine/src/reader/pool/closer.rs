//! Closes idle connections. Freeing their schemas can take seconds, and the threads that find them serve all databases.

use std::sync::OnceLock;
use std::sync::mpsc::{SyncSender, sync_channel};

use d3b::thread::JoinHandle;

/// Connections that retain at most this many bytes together are closed at once.
const INLINE_BYTES_MAX: usize = 1 << 20;

/// Maximum number of waiting batches. Callers close further ones themselves.
const QUEUE_MAX: usize = 64;

type Batch = Box<dyn Send>;

/// Its thread starts on first use. Dropping it waits for the remaining connections.
#[derive(Default)]
pub(crate) struct Closer(OnceLock<(SyncSender<Batch>, Option<JoinHandle<()>>)>);

impl Closer {
    /// Drops connections that hold no lock. `retained` returns the memory of one, in bytes.
    pub fn close<T: Send + 'static>(&self, connections: Vec<T>, retained: impl Fn(&T) -> usize) {
        if connections.iter().map(retained).sum::<usize>() <= INLINE_BYTES_MAX {
            return;
        }
        let (queue, _) = self.0.get_or_init(|| {
            let (queue, batches) = sync_channel(QUEUE_MAX);
            let thread = d3b::thread::Builder::new("d3bd-close").stack_size(crate::STACK_BYTES);
            (queue, thread.spawn(move || batches.into_iter().for_each(drop)).ok())
        });
        drop(queue.try_send(Box::new(connections)));
    }
}

impl Drop for Closer {
    fn drop(&mut self) {
        if let Some((queue, Some(thread))) = self.0.take() {
            drop(queue);
            drop(thread.join());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn large_connections_are_closed_on_another_thread() {
        for (bytes, is_inline) in [(INLINE_BYTES_MAX, true), (INLINE_BYTES_MAX + 1, false)] {
            let (sender, closed_on) = channel();
            let connection = scopeguard::guard(sender, |sender| sender.send(std::thread::current().id()).unwrap());
            Closer::default().close(vec![connection], |_| bytes);
            assert_eq!(closed_on.try_recv().unwrap() == std::thread::current().id(), is_inline);
        }
    }
}
