//! What connections leave to the process's later ones: sockets and parsed schemas, but never session state.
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
use crate::local::time_zone::ZoneKey;

/// Maximum length of each list.
const SPARES_MAX: usize = 16;

// The most recent entries come last. Nobody waits for these locks, because a forked process may have inherited them.
static CLIENTS: Mutex<Vec<(Access, IdleClient)>> = Mutex::new(Vec::new());
static IMAGES: Mutex<Vec<(DatabaseName, Arc<SchemaImage>)>> = Mutex::new(Vec::new());

static TIME_ZONE: Mutex<Option<(ZoneKey, Arc<str>)>> = Mutex::new(None);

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
fn clients() -> Option<MutexGuard<'static, Vec<(Access, IdleClient)>>> {
    let mut clients = CLIENTS.try_lock().ok()?;
    clients.extract_if(.., |(_, client)| client.since.elapsed() > IDLE_MAX).for_each(|(_, client)| drop(client.wake()));
    Some(clients)
}

/// Takes the client of a closed connection.
pub(crate) fn take_client(access: &Access) -> Option<HttpClient> {
    let mut clients = clients()?;
    let index = clients.iter().rposition(|(other, _)| other == access)?;
    clients.remove(index).1.wake()
}

/// Keeps the client of a closed connection.
pub(crate) fn put_client(access: Access, client: HttpClient) {
    let Some(mut clients) = clients() else { return };
    if clients.len() == SPARES_MAX {
        clients.remove(0).1.wake();
    }
    clients.extend(IdleClient::new(client).map(|client| (access, client)));
}

/// Returns a schema that the database may have: its last one, or else another database's, because tenants share their schema.
pub(crate) fn find_image(database: &DatabaseName) -> Option<Arc<SchemaImage>> {
    let images = IMAGES.try_lock().ok()?;
    images.iter().find(|(other, _)| other == database).or(images.last()).map(|(_, image)| Arc::clone(image))
}

/// Keeps a database's schema, in place of its previous one.
pub(crate) fn put_image(database: &DatabaseName, image: Arc<SchemaImage>) {
    let Ok(mut images) = IMAGES.try_lock() else { return };
    images.retain(|(other, _)| other != database);
    if images.len() == SPARES_MAX {
        images.remove(0);
    }
    images.push((database.clone(), image));
}

pub(crate) fn find_time_zone(key: &ZoneKey) -> Option<Arc<str>> {
    TIME_ZONE.try_lock().ok()?.as_ref().filter(|(other, _)| other == key).map(|(_, rules)| Arc::clone(rules))
}

pub(crate) fn put_time_zone(key: ZoneKey, rules: Arc<str>) {
    if let Ok(mut time_zone) = TIME_ZONE.try_lock() {
        *time_zone = Some((key, rules));
    }
}
