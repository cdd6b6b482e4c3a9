//! Snapshot reads, which run on any thread concurrently with the engine.
//!
//! Reads and writes never block each other. A read sees its database as of some applied slot. A caller that needs a
//! particular slot waits until [`CommitProgress::ask`] returns true for it.
//!
//! * `pool` manages the read connections, and knows which databases are in service.
//! * `catalogue` reads names, accounts, lineages, quotas and sinks.
//! * `query` runs user statements, [`changes`] reads change feeds, and `describe` reads metadata.
//! * [`scrub`] verifies whole databases.
//! * `progress`, `outcomes` and `activity` hold what the engine publishes: commits, recent outcomes and the work done.

pub(crate) mod activity;
pub(crate) mod catalogue;
pub mod changes;
mod describe;
mod outcomes;
pub(crate) mod pool;
pub(crate) mod progress;
pub(crate) mod query;
pub mod scrub;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;

use d3b::{DatabaseId, Slot};

use crate::database::storage::integrity::IntegrityWarnings;
use crate::database::storage::watermarks::Watermarks;
use crate::image::snapshot::Images;
use crate::overlay::Overlays;
use scrub::Scrubber;

pub use crate::database::InternalSql;
pub use crate::database::keys::requests::StoredRequest;
pub use crate::database::sql::statement::size as value_bytes;
pub use activity::{Activity, Cost, CpuAccount, CpuThrottle, Work};
pub use catalogue::{CatalogueReader, Origin};
pub use changes::{ChangeFeeds, ChangedEntry, ChangesPage, SinkPage};
pub use describe::{DatabasePage, Describer};
pub use outcomes::LastOutcomes;
pub use pool::cancel_token::CancelToken;
pub use pool::connection::{ReadConnection, STEPS_PER_CALL};
pub use pool::{Fence, Pool, filter_functions, timed_out};
pub use progress::{CommitProgress, Demand, SlowQueue, UnappliedWrite};
pub use query::Queries;
pub use query::cache::Kind;
pub use query::inspect::Inspection;
pub use query::run::failure;
pub use scrub::compare::{Comparisons, PinnedSnapshot};

/// Read access to an engine's databases.
pub type Readers = Arc<ReadServices>;

/// The components that read an engine's databases. Their calls may block unless documented otherwise.
#[derive(derive_more::Debug)]
#[debug("Readers {{ .. }}")]
pub struct ReadServices {
    pub queries: Queries,
    pub overlays: Overlays,
    pub feeds: ChangeFeeds,
    pub metadata: Describer,
    pub images: Images,
    pub scrubber: Scrubber,
    pub comparisons: Comparisons,
    pub catalogue: Arc<CatalogueReader>,
    pub pool: Arc<Pool>,
    pub progress: Arc<CommitProgress>,
    pub outcomes: Arc<LastOutcomes>,
    pub warnings: Arc<IntegrityWarnings>,
    pub(crate) watermarks: Arc<Watermarks>,
    pub activity: Arc<Activity>,
}

impl ReadServices {
    pub(crate) fn new(directory: &Path, connections_max: usize) -> Readers {
        let pool = Arc::new(Pool::new(directory, connections_max));
        let progress = Arc::<CommitProgress>::default();
        let catalogue = Arc::new(CatalogueReader::new(pool.clone(), progress.clone()));
        let outcomes = Arc::<LastOutcomes>::default();
        let warnings = Arc::<IntegrityWarnings>::default();
        Arc::new(ReadServices {
            queries: Queries {
                pool: pool.clone(),
                catalogue: catalogue.clone(),
                progress: progress.clone(),
                cache: Default::default(),
            },
            overlays: Overlays { pool: pool.clone(), catalogue: catalogue.clone(), idle: Default::default() },
            feeds: ChangeFeeds { catalogue: catalogue.clone(), progress: progress.clone() },
            metadata: Describer {
                pool: pool.clone(),
                catalogue: catalogue.clone(),
                warnings: warnings.clone(),
                outcomes: outcomes.clone(),
                with_many_keys: Default::default(),
            },
            images: Images { pool: pool.clone(), catalogue: catalogue.clone() },
            scrubber: Scrubber {
                pool: pool.clone(),
                catalogue: catalogue.clone(),
                progress: progress.clone(),
                warnings: warnings.clone(),
                detached: scrub::detached::Detached::new(directory.with_added_extension("checking")),
            },
            comparisons: Comparisons::default(),
            watermarks: pool.watermarks.clone(),
            activity: pool.activity.clone(),
            catalogue,
            pool,
            progress,
            outcomes,
            warnings,
        })
    }

    /// Takes a database out of service. For the catalogue, every read that needs it then fails.
    pub fn fence(&self, id: DatabaseId, fence: Fence, reason: &str) {
        self.pool.fence(id, fence, reason);
        self.evict(id);
    }

    /// Discards all state for a database whose file was dropped or replaced.
    pub(crate) fn forget(&self, id: DatabaseId) {
        self.pool.forget(id);
        self.evict(id);
    }

    fn evict(&self, id: DatabaseId) {
        self.overlays.idle.close(id, &self.pool.closer);
        self.warnings.set(id, None);
        self.queries.cache.forget_statements(id);
    }
}

/// A slot after all entries.
const END: Slot = Slot(i64::MAX.unsigned_abs());
