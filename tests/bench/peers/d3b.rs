//! Benchmark adapter for d3b.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use d3b_bench::d3b::{D3b, Spec};
use d3b_bench::tpcb::TpcbOptions;
use d3b_bench::{LoadTarget, Workload};
use d3b_tests::Cluster;
use d3b_tests::measure::{prepare, targets};

use super::system::{OperationKind, ROWS, RunningSystem, SIZE, System};

const DB: &str = "peers";

pub struct D3bSystem;

impl System for D3bSystem {
    fn name(&self) -> &'static str {
        "d3b"
    }

    fn terms(&self) -> &'static str {
        "defaults; writes are fsynced on a majority before the response; one SQL statement over HTTP"
    }

    fn start(&self) -> Box<dyn RunningSystem> {
        let cluster = Cluster::start();
        prepare(cluster.replica(cluster.leader()), DB, ROWS, SIZE);
        Box::new(D3bCluster { cluster, clients: AtomicU64::new(0) })
    }
}

struct D3bCluster {
    cluster: Cluster,
    /// Number of clients created so far, used to give each a unique number.
    clients: AtomicU64,
}

impl RunningSystem for D3bCluster {
    fn targets(&self) -> Vec<LoadTarget> {
        targets(&self.cluster)
    }

    fn pids(&self) -> Vec<u32> {
        self.cluster.ids().into_iter().map(|id| self.cluster.replica(id).pid()).collect()
    }

    fn leader(&self) -> Option<usize> {
        let leader = self.cluster.leader();
        self.cluster.ids().iter().position(|id| *id == leader)
    }

    fn work(&self, operation: OperationKind, clients: usize) -> Box<dyn Workload> {
        let mix = match operation {
            OperationKind::Write => "insert",
            OperationKind::Read => "read",
            OperationKind::StaleRead => "stale-read",
        };
        let spec = Spec {
            databases: vec![DB.to_owned()],
            mix: mix.parse().expect("invalid workload mix"),
            batch: 1,
            size: SIZE,
            media_size: 0,
            rows: ROWS,
            files: 0,
            tpcb: TpcbOptions::default(),
            run: DB.to_owned(),
            parameters: String::new(),
            headers: String::new(),
        };
        let base = self.clients.fetch_add(clients as u64, Ordering::Relaxed);
        Box::new(D3b::new(&Arc::new(spec), base, clients))
    }
}
