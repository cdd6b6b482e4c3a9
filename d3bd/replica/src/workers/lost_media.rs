//! Finds the names of the media files that no replica has, for the cluster status.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::api::LostMedia;
use d3b::{Digest, lock};

use crate::services::cluster::status::ClusterView;
use crate::tasks::worker::{Next, Worker};

const INTERVAL: Duration = Duration::from_secs(1);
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
        let started_at = Instant::now();
        let mut found = Vec::new();
        if !digests.is_subset(&unused) {
            let wanted = digests.clone();
            found = cluster.reads.look_up(move |readers| find(readers, &wanted)).await.map_err(|it| it.detail)?;
            // The search skips databases that are out of service.
            unused = if found.is_empty() && cluster.reads.readers.pool.corrupt().is_empty() {
                digests
            } else {
                BTreeSet::new()
            };
        }
        *lock(&cluster.lost_media) = found;
        Ok(Next::After(INTERVAL.max(started_at.elapsed() * PAUSE_FACTOR)))
    };
    Worker::new("lost-media").run(step).await;
}

fn find(readers: &d3b_engine::Readers, digests: &BTreeSet<Digest>) -> Result<Vec<LostMedia>, d3b::Rejection> {
    let files = readers.catalogue.ids()?.into_iter().flat_map(|id| {
        // A database that cannot be read is reported as such.
        let lost =
            readers.images.media_files(id).into_iter().flatten().filter(|(_, blob)| digests.contains(&blob.digest));
        lost.filter_map(move |(file, _)| {
            Some(LostMedia { db: readers.catalogue.name_of(id)?.to_string(), file: file.as_str().to_owned() })
        })
    });
    Ok(files.take(LISTED_MAX).collect())
}
