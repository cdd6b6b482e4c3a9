//! Finds the names of the media files that no replica has, for the cluster status.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::api::LostMedia;
use d3b::{Digest, Slot, lock};
use d3b_engine::reader::{Demand, Readers};

use crate::services::cluster::status::ClusterView;
use crate::tasks::worker::{Next, Worker};

const INTERVAL: Duration = Duration::from_secs(1);
/// How long a search waits for the databases to be up to date.
const FRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// A search reads every database, so it is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 20;
/// Maximum number of files that are named.
const LISTED_MAX: usize = 20;

/// Runs until the task is cancelled. `lost` lists the blobs that could not be fetched.
pub(crate) async fn run(cluster: Arc<ClusterView>, lost: impl Fn() -> Vec<Digest> + Send + 'static) {
    // The blobs of the last search that found nothing.
    let mut unused = BTreeSet::new();
    let step = async move || {
        let is_lost = |digest: &Digest| !cluster.blobs.contains(digest) && !cluster.blobs.is_in_bucket(digest);
        let digests: BTreeSet<Digest> = lost().into_iter().filter(is_lost).collect();
        let mut started_at = Instant::now();
        let mut found = Vec::new();
        if !digests.is_subset(&unused) {
            // In an older state, a name may still have a file that was replaced and then collected.
            let deadline = started_at + FRESH_TIMEOUT;
            let reads = &cluster.reads;
            let slot = reads.read_index(deadline).await?;
            let is_complete = reads.wait(Demand::All(None), slot, deadline).await.is_ok() && reads.serves_all();
            let wanted = digests.clone();
            started_at = Instant::now();
            found = reads.look_up(move |readers| find(readers, &wanted, slot)).await.map_err(|it| it.detail)?;
            unused = if found.is_empty() && is_complete { digests } else { BTreeSet::new() };
        }
        *lock(&cluster.lost_media) = found;
        Ok(Next::After(INTERVAL.max(started_at.elapsed() * PAUSE_FACTOR)))
    };
    Worker::new("lost-media").backoff(INTERVAL, INTERVAL).quiet().run(step).await;
}

/// Searches the databases that have applied `slot`.
fn find(readers: &Readers, digests: &BTreeSet<Digest>, slot: Slot) -> Result<Vec<LostMedia>, d3b::Rejection> {
    let named = readers.catalogue.ids()?.into_iter().filter_map(|id| Some((id, readers.catalogue.name_of(id)?)));
    let files = named.filter(|(_, db)| readers.progress.ask(Demand::All(Some(db)), slot)).flat_map(|(id, db)| {
        // A database that cannot be read is reported as such.
        let lost =
            readers.images.media_files(id).into_iter().flatten().filter(|(_, blob)| digests.contains(&blob.digest));
        lost.map(move |(file, _)| LostMedia { db: db.to_string(), file: file.as_str().to_owned() })
    });
    Ok(files.take(LISTED_MAX).collect())
}
