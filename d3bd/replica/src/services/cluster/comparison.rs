//! Compares the fingerprints of all databases with the other members', on request.
//!
//! This replica sends the latest slot and fingerprint of its databases. A peer first catches up, and so is at the same slot or
//! a later one. In the second case, it looks up the fingerprint that the entry produced.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use d3b::api::{Compared, Divergence};
use d3b::entry::FingerprintRead;
use d3b::{ApiError, Code, DatabaseId, ReplicaId, Slot};

use crate::net::http_client::PeerConnector;
use crate::services::reads::Reads;

/// Peer endpoint that serves [`fingerprints_at`].
pub(crate) const PATH: &str = "/fingerprints";
/// Number of databases per request.
const BATCH: usize = 256;
/// Maximum size of a request or a response, in bytes.
pub(crate) const BYTES_MAX: usize = 64 * BATCH;
/// Time limit for one request.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How often a database is tried. It may be busy, or may have been dropped.
const ATTEMPTS_MAX: usize = 3;

/// Returns this replica's fingerprint for each database and slot in `request`, or `None` for those that it does not know.
/// Both are encoded with postcard.
pub(crate) async fn fingerprints_at(reads: &Reads, request: &[u8]) -> Result<Bytes, ApiError> {
    let wanted: Vec<(DatabaseId, Slot)> = postcard::from_bytes(request).map_err(malformed)?;
    let found = read_states(reads, wanted.iter().map(|(id, _)| *id).collect()).await?;
    let at = |(id, slot): &(DatabaseId, Slot)| match found.iter().find(|(found, ..)| found == id)? {
        (_, latest, fingerprint) if latest == slot => Some(*fingerprint),
        _ => reads.readers.outcomes.recorded(*slot).filter(|it| it.database == *id).map(|it| it.fingerprint),
    };
    Ok(postcard::to_vec(&wanted.iter().map(at).collect::<Vec<_>>()).expect("serializing to a Vec cannot fail").into())
}

fn malformed(error: impl Into<d3b::EncodingError>) -> ApiError {
    ApiError::new(Code::Internal, format!("malformed list of fingerprints: {}", error.into()))
}

/// Catches up, and returns the latest slot and fingerprint of those databases that are in service.
async fn read_states(reads: &Reads, ids: Vec<DatabaseId>) -> Result<Vec<(DatabaseId, Slot, [u8; 16])>, ApiError> {
    let deadline = Instant::now() + TIMEOUT / 3;
    let slot = reads.read_index(deadline).await?;
    // A slow database must not keep the others from being compared.
    let _ = reads.wait(d3b_engine::reader::Demand::Quick(None), slot, deadline).await;
    let found = reads.look_up(move |readers| Ok(readers.scrubber.chains(Some(ids)))).await?;
    let state = |(id, read)| match read {
        FingerprintRead::After(slot, fingerprint) => Some((id, slot, fingerprint)),
        FingerprintRead::Gone | FingerprintRead::Unserved => None,
    };
    Ok(found.into_iter().flatten().filter_map(state).collect())
}

/// The comparison with one peer.
pub(super) struct Comparison<'a> {
    reads: &'a Reads,
    peers: &'a PeerConnector,
    peer: ReplicaId,
    /// The databases that have not been compared yet.
    left: BTreeSet<DatabaseId>,
    pub(super) divergent: Vec<Divergence>,
    problem: Option<String>,
}

impl<'a> Comparison<'a> {
    pub(super) async fn run(reads: &'a Reads, peers: &'a PeerConnector, peer: ReplicaId, ids: &[DatabaseId]) -> Self {
        let left = ids.iter().copied().collect();
        let mut comparison = Comparison { reads, peers, peer, left, divergent: Vec::new(), problem: None };
        comparison.problem = comparison.compare_all().await.err().map(|error| error.detail);
        comparison
    }

    /// Summarizes the result for the databases that still exist.
    pub(super) fn result(&self, ids: &[DatabaseId]) -> Compared {
        let mut left = ids.iter().filter(|id| self.left.contains(id));
        let databases = (ids.len() - left.clone().count()) as u64;
        let busy = || left.next().map(|id| format!("database {id} is out of service or busy on one of the two"));
        Compared { replica: self.peer.0, databases, problem: self.problem.clone().or_else(busy) }
    }

    async fn compare_all(&mut self) -> Result<(), ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            for batch in Vec::from_iter(self.left.iter().copied()).chunks(BATCH) {
                self.compare(batch.to_vec()).await?;
            }
        }
        Ok(())
    }

    async fn compare(&mut self, ids: Vec<DatabaseId>) -> Result<(), ApiError> {
        let own = read_states(self.reads, ids).await?;
        let wanted: Vec<_> = own.iter().map(|(id, slot, _)| (*id, *slot)).collect();
        let request = postcard::to_vec(&wanted).expect("serializing to a Vec cannot fail");
        let call = tokio::time::timeout(TIMEOUT, self.peers.call(self.peer, PATH, request.into(), BYTES_MAX));
        let response = call.await.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let response = response.map_err(|error| ApiError::new(Code::NotReady, error.to_string()))?;
        let theirs: Vec<Option<[u8; 16]>> = postcard::from_bytes(&response).map_err(malformed)?;
        for ((id, slot, here), there) in own.into_iter().zip(theirs) {
            let Some(there) = there else { continue };
            self.left.remove(&id);
            if here != there {
                // The scrubber reports it to the driver, which repairs it if a majority agrees.
                self.reads.readers.pool.suspect(id);
                let [local, remote] = [here, there].map(|it| format!("{:032x}", u128::from_be_bytes(it)));
                self.divergent.push(Divergence {
                    id: id.to_string(),
                    slot: slot.0,
                    local,
                    replica: self.peer.0,
                    remote,
                });
            }
        }
        Ok(())
    }
}
