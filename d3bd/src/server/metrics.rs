//! `/metrics`: what this replica measures, in the text format of Prometheus.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use d3b::api::{ClusterInfo, ReplicaInfo};
use d3b_replica::Measurements;
use d3b_replica::metrics::Histogram;
use hyper::StatusCode;

/// The requests for one operation.
struct CountedRequests {
    /// The method and the path of the operation, as labels with a comma at the end.
    labels: String,
    duration: Histogram,
    /// By the first digit of the status, from 1.
    by_class: [AtomicU64; 5],
}

/// The requests for each operation. The last element counts those for no operation.
pub(crate) struct RequestCounters(Vec<CountedRequests>);

impl RequestCounters {
    /// `operations` are the methods and the paths in the table of the routes.
    pub(crate) fn new<'a>(operations: impl Iterator<Item = (&'a str, &'a str)>) -> RequestCounters {
        let counted = |(method, path)| CountedRequests {
            labels: format!("method=\"{method}\",path=\"{path}\","),
            duration: Histogram::new(),
            by_class: Default::default(),
        };
        RequestCounters(operations.chain([("other", "other")]).map(counted).collect())
    }

    /// Counts a request. `operation` is the place of its operation in the table of the routes.
    pub(crate) fn count(&self, operation: Option<usize>, status: StatusCode, took: Duration) {
        let counted = &self.0[operation.unwrap_or(self.0.len() - 1)];
        counted.duration.add(took);
        if let Some(class) = counted.by_class.get(usize::from(status.as_u16() / 100).wrapping_sub(1)) {
            class.fetch_add(1, Relaxed);
        }
    }

    /// Writes the requests by operation. Operations without a request are left out.
    fn write(&self, page: &mut Page) {
        let name = "d3b_http_requests_total";
        page.begin(name, "counter", "Answered requests, by operation and class of the status.");
        for CountedRequests { labels, by_class, .. } in &self.0 {
            for (class, count) in by_class.iter().enumerate() {
                let count = count.load(Relaxed);
                if count > 0 {
                    let _ = writeln!(page.0, "{name}{{{labels}status=\"{}xx\"}} {count}", class + 1);
                }
            }
        }
        let name = "d3b_http_request_duration_seconds";
        page.begin(name, "histogram", "Time from the head of a request to the head of its answer, by operation.");
        for CountedRequests { labels, duration, by_class } in &self.0 {
            if by_class.iter().any(|count| count.load(Relaxed) > 0) {
                page.buckets(name, labels, duration);
            }
        }
    }
}

/// The text of an answer. Writing to a string cannot fail.
struct Page(String);

impl Page {
    fn begin(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
    }

    fn gauge(&mut self, name: &str, help: &str, value: u64) {
        self.begin(name, "gauge", help);
        let _ = writeln!(self.0, "{name} {value}");
    }

    fn counter(&mut self, name: &str, help: &str, value: u64) {
        self.begin(name, "counter", help);
        let _ = writeln!(self.0, "{name} {value}");
    }

    fn histogram(&mut self, name: &str, help: &str, histogram: &Histogram) {
        self.begin(name, "histogram", help);
        self.buckets(name, "", histogram);
    }

    /// `labels` is empty or ends with a comma.
    fn buckets(&mut self, name: &str, labels: &str, histogram: &Histogram) {
        let mut count = 0;
        for (bound, cumulated) in histogram.cumulated() {
            let bound = if bound.is_finite() { bound.to_string() } else { "+Inf".to_owned() };
            let _ = writeln!(self.0, "{name}_bucket{{{labels}le=\"{bound}\"}} {cumulated}");
            count = cumulated;
        }
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.trim_end_matches(',')) };
        let _ = writeln!(self.0, "{name}_sum{labels} {}\n{name}_count{labels} {count}", histogram.seconds());
    }
}

pub(crate) fn text(cluster: &ClusterInfo, measured: &Measurements, requests: &RequestCounters) -> String {
    let mut page = Page(String::new());
    state(&mut page, cluster);
    requests.write(&mut page);
    let help = "Time from the proposal of a write to its outcome.";
    page.histogram("d3b_proposal_duration_seconds", help, measured.proposals);
    let help = "Writes that were proposed and got no outcome.";
    page.counter("d3b_proposal_failures_total", help, measured.proposals_failed);
    let help = "Time to write a batch to the log, with its fsync.";
    page.histogram("d3b_log_write_duration_seconds", help, measured.log_writes);
    page.histogram("d3b_apply_duration_seconds", "Time to apply a batch of entries.", measured.applies);
    let help = "Commits of transactions that were refused because of another write.";
    page.counter("d3b_transaction_conflicts_total", help, measured.conflicts);
    let help = "Reads that run on this replica and take longer than microseconds.";
    page.gauge("d3b_reads_running", help, measured.reads_running);
    page.begin(
        "d3b_queue_length",
        "gauge",
        "What waits: events of the driver, writes, and reads for their read index.",
    );
    for (queue, length) in measured.queues {
        let _ = writeln!(page.0, "d3b_queue_length{{queue=\"{queue}\"}} {length}");
    }
    page.gauge("d3b_transactions_open", "Interactive transactions.", measured.transactions_open as u64);
    page.gauge("d3b_databases_open", "Databases that are open for writing.", measured.databases_open);
    page.gauge("d3b_log_size_bytes", "The size of the replicated log, roughly.", measured.log_bytes);
    page.gauge("d3b_media_absent_files", "Large media files that their bucket lacks.", measured.media_absent);
    page.gauge("d3b_media_failing", "1 while the bucket for media fails.", measured.is_media_failing.into());
    page.begin("d3b_disk_free_bytes", "gauge", "Free space on the disk of the data directory.");
    if let Some((free, _)) = measured.disk {
        let _ = writeln!(page.0, "d3b_disk_free_bytes {free}");
    }
    page.begin("d3b_disk_size_bytes", "gauge", "The size of that disk.");
    if let Some((_, size)) = measured.disk {
        let _ = writeln!(page.0, "d3b_disk_size_bytes {size}");
    }
    page.0
}

/// The state of the replica and of the cluster.
fn state(page: &mut Page, cluster: &ClusterInfo) {
    let is = |state: &str| u64::from(cluster.state == state);
    let own = cluster.replicas.iter().find(|replica| replica.id == cluster.replica);
    let stalled = own.is_some_and(|own| own.stalled.is_some());
    let disk_full = own.is_some_and(|own| own.disk_full);
    let numbers = [
        ("d3b_applied_slot", "The last slot that is applied here.", cluster.applied),
        ("d3b_commit_slot", "The last slot that is known to be chosen.", cluster.commit),
        ("d3b_epoch", "The number of the cluster's configuration.", cluster.epoch),
        ("d3b_leads", "1 while this replica leads.", is("leader")),
        ("d3b_reader", "1 if this replica is a read replica.", u64::from(own.is_some_and(ReplicaInfo::is_reader))),
        ("d3b_has_leader", "1 while this replica knows of a leader.", u64::from(cluster.leader.is_some())),
        ("d3b_quarantined", "1 while this replica is quarantined.", is("quarantined")),
        ("d3b_evicted", "1 while this replica may not vote, because its disk went back in time.", is("evicted")),
        ("d3b_stalled", "1 while this replica does not apply an entry that ended its processes.", u64::from(stalled)),
        ("d3b_disk_full", "1 while this replica refuses writes, because its disk is full.", u64::from(disk_full)),
        (
            "d3b_databases_out_of_service",
            "Databases that are out of service on this replica.",
            cluster.corrupt.len() as u64,
        ),
        ("d3b_divergent", "How often the data of a database differs from a peer's.", cluster.divergent.len() as u64),
    ];
    for (name, help, value) in numbers {
        page.gauge(name, help, value);
    }
    let mut replicas = |name: &str, help: &str, value: &dyn Fn(&ReplicaInfo) -> Option<u64>| {
        page.begin(name, "gauge", help);
        for replica in &cluster.replicas {
            if let Some(value) = value(replica) {
                let _ = writeln!(page.0, "{name}{{replica=\"{}\"}} {value}", replica.id);
            }
        }
    };
    let help = "1 while messages go to the member and come from it.";
    replicas("d3b_replica_reachable", help, &|replica| Some(replica.reachable.into()));
    replicas("d3b_replica_lag_slots", "Chosen slots that the member has not applied.", &|replica| replica.lag);
    page.begin("d3b_replica_role", "gauge", "1 for the role of the member: voter, learner or reader.");
    for ReplicaInfo { id, role, .. } in &cluster.replicas {
        let _ = writeln!(page.0, "d3b_replica_role{{replica=\"{id}\",role=\"{role}\"}} 1");
    }
    if let Some(backup) = &cluster.backup {
        page.gauge("d3b_backup_age_seconds", "Every write that is older can be restored.", backup.age_ms / 1_000);
        page.gauge("d3b_backup_failing", "1 while a step of the backup fails.", backup.problem.is_some().into());
    }
    let sinks = cluster.sinks.unwrap_or_default();
    page.gauge("d3b_sinks", "Webhooks to which the cluster sends changes.", sinks.count);
    page.gauge("d3b_sinks_failing", "Sinks whose last attempt has failed.", sinks.failing);
    page.gauge("d3b_sinks_paused", "Sinks that an admin or a restore has paused.", sinks.paused);
    page.gauge("d3b_sink_backlog_bytes", "The largest backlog of a sink.", sinks.backlog_bytes);
    page.gauge("d3b_sink_backlog_age_seconds", "The oldest change in a backlog.", sinks.backlog_age_ms / 1_000);
    page.gauge("d3b_sink_gaps", "How often the sinks have told their receivers of missing changes.", sinks.gaps);
    let name = "d3b_certificate_expiry_timestamp_seconds";
    page.begin(name, "gauge", "When the certificate expires.");
    for certificate in &cluster.certificates {
        let expires = d3b::time::parse(&certificate.expires).unwrap_or_default() / 1_000;
        let _ = writeln!(page.0, "{name}{{purpose=\"{}\"}} {expires}", certificate.purpose);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    static HISTOGRAM: Histogram = Histogram::new();

    fn sample(state: &str, requests: &RequestCounters) -> String {
        let cluster: ClusterInfo = serde_json::from_value(serde_json::json!({
            "cluster": "c", "replica": 1, "leader": 1, "ballot": "1.1", "epoch": 3, "commit": 9, "applied": 8,
            "state": state, "divergent": [],
            "replicas": [{ "id": 2, "peer": "p:1", "role": "voter", "applied": 7, "lag": 2, "reachable": true }],
            "backup": { "url": "s3://b", "age_ms": 2500, "settled": 0 },
            "certificates": [{ "purpose": "http", "expires": "2027-01-01T00:00:00Z", "days_left": 9 }],
        }))
        .unwrap();
        let measured = Measurements {
            proposals: &HISTOGRAM,
            proposals_failed: 0,
            log_writes: &HISTOGRAM,
            applies: &HISTOGRAM,
            conflicts: 4,
            reads_running: 0,
            queues: [("events", 0), ("writes", 5), ("read_indexes", 0)],
            transactions_open: 0,
            databases_open: 0,
            disk: Some((1, 2)),
            log_bytes: 0,
            media_absent: 0,
            is_media_failing: false,
        };
        text(&cluster, &measured, requests)
    }

    fn none() -> RequestCounters {
        RequestCounters::new(std::iter::empty())
    }

    #[track_caller]
    fn check_lines(text: &str, lines: &[&str]) {
        for line in lines {
            assert!(text.lines().any(|found| found == *line), "{line} in {text}");
        }
    }

    #[test]
    fn every_number_has_a_name_and_a_meaning() {
        let lines = [
            "d3b_leads 1",
            "d3b_backup_age_seconds 2",
            "d3b_quarantined 0",
            "d3b_applied_slot 8",
            "d3b_replica_lag_slots{replica=\"2\"} 2",
            "d3b_certificate_expiry_timestamp_seconds{purpose=\"http\"} 1798761600",
            "d3b_queue_length{queue=\"writes\"} 5",
            "# TYPE d3b_transaction_conflicts_total counter",
            "d3b_apply_duration_seconds_bucket{le=\"+Inf\"} 0",
        ];
        check_lines(&sample("leader", &none()), &lines);
        check_lines(&sample("quarantined", &none()), &["d3b_quarantined 1"]);
    }

    #[test]
    fn requests_are_counted_by_operation() {
        let requests = RequestCounters::new([("GET", "/a"), ("POST", "/b/{db}")].into_iter());
        requests.count(Some(1), StatusCode::OK, Duration::from_micros(200));
        requests.count(Some(1), StatusCode::CONFLICT, Duration::from_secs(60));
        requests.count(None, StatusCode::NOT_FOUND, Duration::ZERO);
        let labels = "method=\"POST\",path=\"/b/{db}\"";
        let lines = [
            format!("d3b_http_requests_total{{{labels},status=\"2xx\"}} 1"),
            format!("d3b_http_requests_total{{{labels},status=\"4xx\"}} 1"),
            format!("d3b_http_request_duration_seconds_bucket{{{labels},le=\"0.00025\"}} 1"),
            format!("d3b_http_request_duration_seconds_count{{{labels}}} 2"),
            "d3b_http_requests_total{method=\"other\",path=\"other\",status=\"4xx\"} 1".to_owned(),
        ];
        let text = sample("leader", &requests);
        check_lines(&text, &lines.each_ref().map(String::as_str));
        assert!(!text.contains("\"/a\""), "nothing has asked for /a: {text}");
    }

    #[test]
    fn the_manual_says_what_to_do_about_each_alert() {
        let read = |file| std::fs::read_to_string(format!("{}/../{file}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        let rules = read("packaging/alerts.yml");
        let manual = read("man/d3b-recovery.7");
        let alerts: Vec<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
        assert!(!alerts.is_empty());
        for alert in alerts {
            assert!(manual.contains(&format!("\n.B {alert}\n")), "{alert}");
        }
    }

    /// The dashboard, the alerts and the manual must only name metrics that exist.
    #[test]
    fn every_metric_that_is_named_exists() {
        let text = sample("leader", &none());
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
        let metrics: BTreeSet<String> = types
            .flat_map(|(name, kind)| match kind {
                "histogram" => ["", "_bucket", "_sum", "_count"].map(|suffix| format!("{name}{suffix}")).to_vec(),
                _ => vec![name.to_owned()],
            })
            .collect();
        for file in ["packaging/grafana.json", "packaging/alerts.yml", "man/d3b-http.7", "man/d3b-recovery.7"] {
            let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file);
            let page = std::fs::read_to_string(path).unwrap();
            let words = page.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let named: BTreeSet<&str> =
                words.filter(|word| word.starts_with("d3b_") && *word != "d3b_session").collect();
            assert!(!named.is_empty(), "{file} names no metric");
            for name in named {
                assert!(metrics.contains(name), "{file} names {name}, which does not exist");
            }
        }
    }
}
