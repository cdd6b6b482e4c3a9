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
const CLIENTS_MAX: usize = 64;
const IMAGES_MAX: usize = 16;
/// How long new connections assume that a schema is unchanged, after the cluster has confirmed it.
const ASSUMED_MAX: Duration = Duration::from_secs(5);

/// In each list, the most recent entries come last.
pub(crate) struct Spares {
    clients: Vec<(Access, Instant, HttpClient)>,
    canary: Option<Canary>,
    images: Vec<SpareImage>,
    pub time_zone: Option<(ZoneKey, Arc<str>)>,
}

/// Locks the spares. The fork handlers do that too, so a child never inherits the lock.
pub(crate) fn lock() -> MutexGuard<'static, Spares> {
    static SPARES: Mutex<Spares> = Mutex::new(Spares::new());
    d3b::lock(&SPARES)
}

/// Shows whether the idle sockets still belong to the library. They do not after a fork, or if the program has closed all
/// descriptors, as daemons do. Their numbers may then refer to its own files.
struct Canary {
    process: u32,
    file: File,
    id: (u64, u64),
}

impl Canary {
    fn new() -> Option<Canary> {
        let file = File::from(OwnedFd::from(UnixDatagram::unbound().ok()?));
        Some(Canary { process: std::process::id(), id: file_id(&file)?, file })
    }

    fn is_alive(&self) -> bool {
        self.process == std::process::id() && file_id(&self.file) == Some(self.id)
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
    const fn new() -> Spares {
        Spares { clients: Vec::new(), canary: None, images: Vec::new(), time_zone: None }
    }

    /// Closes the sockets that are too old to be reused. Their successors start with the first endpoint again.
    fn expire(&mut self) {
        if !self.canary.as_ref().is_some_and(Canary::is_alive) {
            std::mem::forget((self.canary.take(), std::mem::take(&mut self.clients)));
            self.canary = Canary::new();
        }
        let now = Instant::now();
        self.clients.retain(|(_, since, _)| now - *since <= IDLE_MAX);
    }

    /// Returns a client without sockets, which starts with the replica that has responded last.
    pub fn new_client(&mut self, access: &Access) -> Option<HttpClient> {
        self.expire();
        self.clients.iter().rfind(|(other, ..)| other == access).map(|(.., client)| client.renewed())
    }

    /// Takes a client with its idle sockets.
    pub fn take_client(&mut self, access: &Access) -> Option<HttpClient> {
        self.expire();
        let index = self.clients.iter().rposition(|(other, ..)| other == access)?;
        Some(self.clients.remove(index).2)
    }

    pub fn put_client(&mut self, access: Access, client: HttpClient) {
        if self.canary.is_some() && self.clients.len() < CLIENTS_MAX {
            self.clients.push((access, Instant::now(), client));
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

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(1);
    /// Longer than any test.
    const HOUR: Duration = Duration::from_secs(3_600);

    fn database(index: usize) -> DatabaseName {
        format!("db{index}").parse().unwrap()
    }

    fn access() -> Access {
        Access::anonymous(vec!["127.0.0.1:1".parse().unwrap()])
    }

    #[test]
    fn keeps_64_clients_for_5_seconds() {
        let access = access();
        let mut spares = Spares::new();
        assert!(spares.take_client(&access).is_none());
        let client = access.client().unwrap();
        (0..65).for_each(|_| spares.put_client(access.clone(), client.clone()));
        assert_eq!(spares.clients.len(), 64);
        assert_eq!(IDLE_MAX.as_secs(), 5);
        for (returned, is_kept) in [(Instant::now() + HOUR, true), (Instant::now() - IDLE_MAX - TICK, false)] {
            spares.clients.iter_mut().for_each(|(_, since, _)| *since = returned);
            assert_eq!(spares.take_client(&access).is_some(), is_kept);
        }
    }

    #[test]
    fn keeps_16_schemas_and_assumes_them_for_5_seconds() {
        let access = access();
        let mut spares = Spares::new();
        // Confirming a schema again saves it from eviction.
        (0..16)
            .chain([0, 16])
            .for_each(|index| spares.put_image(&access, &database(index), SchemaImage::empty().into()));
        let evicted: Vec<_> =
            (0..=16).filter(|index| spares.image_index(&access, &database(*index)).is_none()).collect();
        assert_eq!(evicted, [1]);
        assert_eq!(ASSUMED_MAX.as_secs(), 5);
        for (confirmed, is_assumed) in [(Instant::now() + HOUR, true), (Instant::now() - ASSUMED_MAX - TICK, false)] {
            spares.images.iter_mut().for_each(|it| it.confirmed = Some(confirmed));
            assert_eq!(spares.recent_image(&access, &database(16)).is_some(), is_assumed);
        }
        assert!(spares.likely_image(&access, &database(16)).is_some());
    }
}
