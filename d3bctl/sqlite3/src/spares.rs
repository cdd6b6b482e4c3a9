//! What closed connections leave to the process's next ones: sockets and parsed schemas, but never session state.
//!
//! Many programs connect for each request, so connecting must be cheap.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use d3b::DatabaseName;
use d3b::client::{HttpClient, IDLE_MAX};
use d3b::marker::Access;

use crate::local::schema::SchemaImage;

const SPARES_MAX: usize = 16;

/// The most recent comes last. Nobody waits for the lock, because a forked process may have inherited it.
static SPARES: Mutex<Vec<Spare>> = Mutex::new(Vec::new());

/// The cluster and credentials that a spare is valid for, and the database that it suits best.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Key {
    pub access: Access,
    pub database: DatabaseName,
}

struct Spare {
    key: Key,
    client: Option<IdleClient>,
    image: Option<Arc<SchemaImage>>,
}

/// A client whose sockets the program does not know about.
struct IdleClient {
    client: HttpClient,
    since: Instant,
    process: u32,
    /// Shows whether the program has closed all descriptors, as daemons do. Their numbers may then refer to its own files.
    canary: File,
    canary_id: (u64, u64),
}

impl IdleClient {
    fn new(client: HttpClient) -> Option<IdleClient> {
        let canary = File::from(OwnedFd::from(UnixDatagram::unbound().ok()?));
        Some(IdleClient {
            client,
            since: Instant::now(),
            process: std::process::id(),
            canary_id: file_id(&canary)?,
            canary,
        })
    }

    /// Returns `None`, and leaves the descriptors untouched, unless they still belong to the client.
    fn wake(self) -> Option<HttpClient> {
        if self.process == std::process::id() && file_id(&self.canary) == Some(self.canary_id) {
            return Some(self.client);
        }
        std::mem::forget(self);
        None
    }
}

fn file_id(file: &File) -> Option<(u64, u64)> {
    file.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Locks the list, and closes the sockets that are too old to be reused. Their successors start with the first endpoint again.
fn spares() -> Option<MutexGuard<'static, Vec<Spare>>> {
    let mut spares = SPARES.try_lock().ok()?;
    for spare in spares.iter_mut() {
        spare.client.take_if(|client| client.since.elapsed() > IDLE_MAX).and_then(IdleClient::wake);
    }
    Some(spares)
}

/// Returns a client for the key's cluster, and a schema that the database may have.
pub(crate) fn take(key: &Key) -> (Option<HttpClient>, Option<Arc<SchemaImage>>) {
    let Some(mut spares) = spares() else { return (None, None) };
    let exact = spares.iter().rposition(|spare| spare.key == *key);
    // Databases of tenants have the same schema. Until the list is full, every other database keeps its own spare.
    let other = || spares.iter().position(|spare| spare.key.access == key.access);
    if let Some(index) = exact.or_else(|| other().filter(|_| spares.len() == SPARES_MAX)) {
        let spare = spares.remove(index);
        return (spare.client.and_then(IdleClient::wake), spare.image);
    }
    (None, spares.iter().rfind(|spare| spare.key.access == key.access).and_then(|spare| spare.image.clone()))
}

/// Keeps what a closed connection leaves, in place of the oldest spare if there are too many.
pub(crate) fn put(key: Key, client: HttpClient, image: Option<Arc<SchemaImage>>) {
    let Some(mut spares) = spares() else { return };
    if spares.len() == SPARES_MAX {
        spares.remove(0).client.and_then(IdleClient::wake);
    }
    spares.push(Spare { key, client: IdleClient::new(client), image });
}
