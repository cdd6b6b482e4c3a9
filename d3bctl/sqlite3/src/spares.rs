//! What a process's connections share: sockets, parsed schemas and the time zone, but never session state.
//!
//! Many programs connect for each request, and some never close a connection, so connecting must be cheap.

use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use d3b::DatabaseName;
use d3b::client::{HttpClient, IDLE_MAX};
use d3b::marker::Access;

use crate::local::schema::SchemaImage;
use crate::local::time_zone::ZoneKey;

/// Maximum number of idle clients. A process needs one for each concurrent request.
const CLIENTS_MAX: usize = 256;
const IMAGES_MAX: usize = 16;
/// How long new connections assume that a schema is unchanged, after the cluster has confirmed it.
const ASSUMED_MAX: Duration = Duration::from_secs(5);

/// In each list, the most recent entries come last.
pub(crate) struct Spares {
    clients: Vec<(Access, Instant, Sockets)>,
    images: Vec<SpareImage>,
    pub time_zone: Option<(ZoneKey, Arc<str>)>,
}

/// Locks the spares. The fork handlers do that too, so a child never inherits the lock.
pub(crate) fn lock() -> MutexGuard<'static, Spares> {
    static SPARES: Mutex<Spares> = Mutex::new(Spares { clients: Vec::new(), images: Vec::new(), time_zone: None });
    d3b::lock(&SPARES)
}

/// A client whose sockets the program does not know about.
pub(crate) struct Sockets {
    pub client: HttpClient,
    process: u32,
    /// Shows whether the program has closed all descriptors, as daemons do. Their numbers may then refer to its own files.
    canary: Option<(File, (u64, u64))>,
}

impl Sockets {
    /// `client` must not have connected yet.
    pub fn new(client: HttpClient) -> Sockets {
        let canary = UnixDatagram::unbound().ok().map(|socket| File::from(OwnedFd::from(socket)));
        let canary = canary.and_then(|file| file_id(&file).map(|id| (file, id)));
        Sockets { client, process: std::process::id(), canary }
    }

    /// Returns `None`, and leaves the descriptors untouched, unless they still belong to the client.
    fn wake(self) -> Option<Sockets> {
        let is_own = |(file, id): &(File, _)| self.process == std::process::id() && file_id(file) == Some(*id);
        if self.canary.as_ref().is_some_and(is_own) {
            return Some(self);
        }
        std::mem::forget(self);
        None
    }
}

fn file_id(file: &File) -> Option<(u64, u64)> {
    file.metadata().ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

struct SpareImage {
    access: Access,
    database: DatabaseName,
    image: Arc<SchemaImage>,
    /// `None` if the schema is known to have changed since.
    confirmed: Option<Instant>,
}

impl Spares {
    /// Closes the sockets that are too old to be reused. Their successors start with the first endpoint again.
    fn expire(&mut self) {
        let now = Instant::now();
        let is_old = |(_, since, _): &(_, Instant, _)| now - *since > IDLE_MAX;
        let count = self.clients.partition_point(is_old).max(self.clients.len().saturating_sub(CLIENTS_MAX));
        self.clients.drain(..count).for_each(|(.., sockets)| drop(sockets.wake()));
    }

    /// Returns a client without sockets, which starts with the replica that has responded last.
    pub fn new_client(&mut self, access: &Access) -> Option<HttpClient> {
        self.expire();
        self.clients.iter().rfind(|(other, ..)| other == access).map(|(.., sockets)| sockets.client.renewed())
    }

    pub fn take_sockets(&mut self, access: &Access) -> Option<Sockets> {
        self.expire();
        let index = self.clients.iter().rposition(|(other, ..)| other == access)?;
        self.clients.remove(index).2.wake()
    }

    pub fn put_sockets(&mut self, access: Access, sockets: Sockets) {
        if sockets.canary.is_some() {
            self.clients.push((access, Instant::now(), sockets));
        }
    }

    fn image_index(&self, access: &Access, database: &DatabaseName) -> Option<usize> {
        self.images.iter().position(|it| it.database == *database && it.access == *access)
    }

    /// Returns a schema that the database may have: its last one, or else another database's, because tenants share their schema.
    pub fn likely_image(&self, access: &Access, database: &DatabaseName) -> Option<Arc<SchemaImage>> {
        let index = self.image_index(access, database).or(self.images.len().checked_sub(1))?;
        Some(Arc::clone(&self.images[index].image))
    }

    /// Returns the schema that the database has had moments ago.
    pub fn recent_image(&self, access: &Access, database: &DatabaseName) -> Option<Arc<SchemaImage>> {
        let spare = &self.images[self.image_index(access, database)?];
        (spare.confirmed?.elapsed() < ASSUMED_MAX).then(|| Arc::clone(&spare.image))
    }

    /// Keeps the schema that a database has now, in place of its previous one.
    pub fn put_image(&mut self, access: &Access, database: &DatabaseName, image: Arc<SchemaImage>) {
        if let Some(index) = self.image_index(access, database).or((self.images.len() == IMAGES_MAX).then_some(0)) {
            self.images.remove(index);
        }
        let confirmed = Some(Instant::now());
        self.images.push(SpareImage { access: access.clone(), database: database.clone(), image, confirmed });
    }

    /// Records that a database's schema may have changed.
    pub fn doubt_images(&mut self, database: &DatabaseName) {
        self.images.iter_mut().filter(|it| it.database == *database).for_each(|it| it.confirmed = None);
    }
}
