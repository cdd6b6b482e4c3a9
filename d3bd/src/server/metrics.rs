//! `/metrics`: this replica's metrics in the
//! [Prometheus text format](https://prometheus.io/docs/instrumenting/exposition_formats/).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use d3b::DatabaseName;
use d3b::api::usage::Usage;
use d3b::api::{ClusterInfo, ReplicaInfo};
use d3b_replica::Measurements;
use d3b_replica::metrics::{
    APPLIES, CONFLICTS, DATABASES_OPEN, Histogram, LOCK_TIMEOUTS, LOG_WRITES, OVER_QUOTA, PROPOSALS, PROPOSALS_FAILED,
    THROTTLED,
};
use hyper::StatusCode;
use prometheus::TextEncoder;
use prometheus::proto::{self, MetricFamily, MetricType};

/// Request metrics for one route.
struct RouteMetrics {
    method: String,
    path: String,
    duration: Histogram,
    /// Response counts by status class, 1xx to 5xx.
    by_class: [AtomicU64; 5],
}

/// Request metrics by route. The last element counts requests that matched no route.
pub(crate) struct RequestCounters(Vec<RouteMetrics>);

impl RequestCounters {
    /// `routes` yields the method and path of each route, in route table order.
    pub(crate) fn new<'a>(routes: impl Iterator<Item = (&'a str, &'a str)>) -> RequestCounters {
        let routes = routes.chain([("other", "other")]).map(|(method, path)| RouteMetrics {
            method: method.to_owned(),
            path: path.to_owned(),
            duration: Histogram::new(),
            by_class: Default::default(),
        });
        RequestCounters(routes.collect())
    }

    /// Records a request. `route` is an index into the route table.
    pub(crate) fn count(&self, route: Option<usize>, status: StatusCode, elapsed: Duration) {
        let route = &self.0[route.unwrap_or(self.0.len() - 1)];
        route.duration.add(elapsed);
        if let Some(class) = route.by_class.get(usize::from(status.as_u16() / 100).wrapping_sub(1)) {
            class.fetch_add(1, Relaxed);
        }
    }

    /// Adds samples for the routes that have received requests.
    fn collect(&self, scrape: &mut Scrape) {
        for RouteMetrics { method, path, duration, by_class } in &self.0 {
            let counts = by_class.each_ref().map(|count| count.load(Relaxed));
            for (class, count) in (1..).zip(counts).filter(|(_, count)| *count > 0) {
                let labels = [("method", &**method), ("path", path), ("status", &format!("{class}xx"))];
                scrape.counter("d3b_http_requests_total", "HTTP requests by route and status class.", &labels, count);
            }
            if counts != [0; 5] {
                let help = "Time from request headers to response headers, by route.";
                let labels = [("method", &**method), ("path", path)];
                scrape.histogram("d3b_http_request_duration_seconds", help, &labels, duration);
            }
        }
    }
}

type Labels<'a> = &'a [(&'a str, &'a str)];

/// The samples collected for one scrape, grouped by metric name.
#[derive(Default)]
struct Scrape(Vec<MetricFamily>);

impl Scrape {
    fn gauge(&mut self, name: &str, help: &str, labels: Labels<'_>, value: u64) {
        let mut gauge = proto::Gauge::default();
        gauge.set_value(value as f64);
        self.add(name, help, MetricType::GAUGE, labels).set_gauge(gauge);
    }

    fn counter(&mut self, name: &str, help: &str, labels: Labels<'_>, value: u64) {
        self.real_counter(name, help, labels, value as f64);
    }

    fn real_counter(&mut self, name: &str, help: &str, labels: Labels<'_>, value: f64) {
        let mut counter = proto::Counter::default();
        counter.set_value(value);
        self.add(name, help, MetricType::COUNTER, labels).set_counter(counter);
    }

    fn histogram(&mut self, name: &str, help: &str, labels: Labels<'_>, source: &Histogram) {
        let mut histogram = proto::Histogram::default();
        let mut buckets = Vec::new();
        for (bound, count) in source.cumulative_counts() {
            if bound.is_finite() {
                let mut bucket = proto::Bucket::default();
                bucket.set_upper_bound(bound);
                bucket.set_cumulative_count(count);
                buckets.push(bucket);
            } else {
                histogram.set_sample_count(count);
            }
        }
        histogram.set_bucket(buckets);
        histogram.set_sample_sum(source.seconds());
        self.add(name, help, MetricType::HISTOGRAM, labels).set_histogram(histogram);
    }

    fn add(&mut self, name: &str, help: &str, kind: MetricType, labels: Labels<'_>) -> &mut proto::Metric {
        let index = self.0.iter().position(|family| family.name() == name).unwrap_or_else(|| {
            let mut family = MetricFamily::default();
            family.set_name(name.to_owned());
            family.set_help(help.to_owned());
            family.set_field_type(kind);
            self.0.push(family);
            self.0.len() - 1
        });
        let labels = labels.iter().map(|&(name, value)| {
            let mut label = proto::LabelPair::default();
            label.set_name(name.to_owned());
            label.set_value(value.to_owned());
            label
        });
        let samples = self.0[index].mut_metric();
        samples.push(proto::Metric::from_label(labels.collect()));
        samples.last_mut().expect("a sample was just pushed")
    }
}

/// Renders the response body for `/metrics`.
pub(crate) fn text(
    cluster: &ClusterInfo,
    measured: &Measurements,
    requests: &RequestCounters,
    busiest: &[(DatabaseName, Usage)],
) -> String {
    let mut scrape = Scrape::default();
    collect_cluster(&mut scrape, cluster);
    requests.collect(&mut scrape);
    for (name, help, histogram) in [
        ("d3b_proposal_duration_seconds", "Time from proposing a write to its outcome.", &PROPOSALS),
        ("d3b_log_write_duration_seconds", "Time to write and fsync a log batch.", &LOG_WRITES),
        ("d3b_apply_duration_seconds", "Time to apply a batch of entries.", &APPLIES),
    ] {
        scrape.histogram(name, help, &[], histogram);
    }
    for (name, help, value) in [
        ("d3b_proposal_failures_total", "Proposed writes that ended without an outcome.", &PROPOSALS_FAILED),
        ("d3b_transaction_conflicts_total", "Commits rejected because of a write conflict.", &CONFLICTS),
        ("d3b_lock_timeouts_total", "Requests whose busy timeout expired.", &LOCK_TIMEOUTS),
        ("d3b_quota_rejections_total", "Writes and uploads rejected because of a storage quota.", &OVER_QUOTA),
        (
            "d3b_throttled_requests_total",
            "Refusals and delays because of a fair share or a database's limits.",
            &THROTTLED,
        ),
    ] {
        scrape.counter(name, help, &[], value.load(Relaxed));
    }
    for (name, help, value) in [
        ("d3b_reads_running", "Reads in progress, excluding those that take microseconds.", measured.reads_running),
        ("d3b_transactions_open", "Open interactive transactions.", measured.transactions_open as u64),
        ("d3b_lock_waiters", "Writes and transactions that are waiting for a lock.", measured.lock_waiters as u64),
        ("d3b_databases_open", "Databases open for writing.", DATABASES_OPEN.load(Relaxed)),
        ("d3b_log_size_bytes", "Approximate size of the replicated log.", measured.log_bytes),
        ("d3b_media_bucket_missing_files", "Large media files missing from the media bucket.", measured.media_absent),
        ("d3b_media_failing", "1 if the media bucket is failing.", measured.is_media_failing.into()),
    ] {
        scrape.gauge(name, help, &[], value);
    }
    let help = "Time that requests have paused because their client had used its share of CPU time.";
    scrape.real_counter("d3b_cpu_throttled_seconds_total", help, &[], measured.cpu_throttled.as_secs_f64());
    for (queue, length) in measured.queues {
        let help = "Queued driver events, writes and read index requests.";
        scrape.gauge("d3b_queue_length", help, &[("queue", queue)], length as u64);
    }
    for (db, usage) in busiest {
        let labels = [("db", db.as_str())];
        scrape.counter("d3b_database_reads_total", "Reads of the busiest databases.", &labels, usage.reads);
        scrape.counter("d3b_database_writes_total", "Writes to the busiest databases.", &labels, usage.writes);
        let seconds = usage.cpu_us as f64 / 1e6;
        scrape.real_counter("d3b_database_cpu_seconds_total", "CPU time of the busiest databases.", &labels, seconds);
    }
    if let Some((free, size)) = measured.disk {
        scrape.gauge("d3b_disk_free_bytes", "Free space on the data directory's file system.", &[], free);
        scrape.gauge("d3b_disk_size_bytes", "Size of the data directory's file system.", &[], size);
    }
    TextEncoder::new().encode_to_string(&scrape.0).expect("every family has a name and a sample")
}

/// Adds the gauges for replica and cluster state.
fn collect_cluster(scrape: &mut Scrape, cluster: &ClusterInfo) {
    let is = |state: &str| u64::from(cluster.state == state);
    let own = cluster.replicas.iter().find(|replica| replica.id == cluster.replica);
    let stalled = own.is_some_and(|own| own.stalled.is_some());
    let disk_full = own.is_some_and(|own| own.disk_full);
    let sinks = cluster.sinks.unwrap_or_default();
    for (name, help, value) in [
        ("d3b_applied_slot", "Last slot applied on this replica.", cluster.applied),
        ("d3b_commit_slot", "Last slot known to be chosen.", cluster.commit),
        ("d3b_epoch", "Cluster configuration epoch.", cluster.epoch),
        ("d3b_is_leader", "1 if this replica is the leader.", is("leader")),
        ("d3b_reader", "1 if this replica is a read replica.", own.is_some_and(ReplicaInfo::is_reader).into()),
        ("d3b_has_leader", "1 if this replica has a known leader.", cluster.leader.is_some().into()),
        ("d3b_quarantined", "1 if this replica is quarantined.", is("quarantined")),
        ("d3b_evicted", "1 if this replica may not vote because its disk was rolled back.", is("evicted")),
        ("d3b_stalled", "1 if this replica is stalled on a poison entry.", stalled.into()),
        ("d3b_disk_full", "1 if this replica rejects writes because its disk is full.", disk_full.into()),
        (
            "d3b_databases_out_of_service",
            "Databases out of service on this replica.",
            cluster.out_of_service.len() as u64,
        ),
        ("d3b_divergent", "Data mismatches between this replica and its peers.", cluster.divergent.len() as u64),
        ("d3b_sinks", "Configured webhook sinks.", sinks.count),
        ("d3b_sinks_failing", "Sinks whose last delivery attempt failed.", sinks.failing),
        ("d3b_sinks_paused", "Sinks paused by an admin or a restore.", sinks.paused),
        ("d3b_sink_backlog_bytes", "Size of the largest sink backlog.", sinks.backlog_bytes),
        ("d3b_sink_backlog_age_seconds", "Age of the oldest undelivered change.", sinks.backlog_age_ms / 1_000),
        ("d3b_sink_gaps", "Gaps in the change stream that sinks have reported to their receivers.", sinks.gaps),
    ] {
        scrape.gauge(name, help, &[], value);
    }
    for ReplicaInfo { id, role, reachable, lag, .. } in &cluster.replicas {
        let replica = ("replica", &*id.to_string());
        let help = "1 if the member is reachable in both directions.";
        scrape.gauge("d3b_replica_reachable", help, &[replica], (*reachable).into());
        let help = "1 for the member's role: voter, learner or reader.";
        scrape.gauge("d3b_replica_role", help, &[replica, ("role", role)], 1);
        if let Some(lag) = lag {
            scrape.gauge("d3b_replica_lag_slots", "Chosen slots that the member has not applied.", &[replica], *lag);
        }
    }
    if let Some(backup) = &cluster.backup {
        let help = "Backup lag: all writes older than this can be restored.";
        scrape.gauge("d3b_backup_age_seconds", help, &[], backup.age_ms / 1_000);
        scrape.gauge("d3b_backup_failing", "1 if a backup step is failing.", &[], backup.problem.is_some().into());
    }
    for certificate in &cluster.certificates {
        let expires = d3b::time::parse(&certificate.expires).unwrap_or_default() / 1_000;
        let labels = [("purpose", &*certificate.purpose)];
        scrape.gauge("d3b_certificate_expiry_timestamp_seconds", "Certificate expiry as Unix time.", &labels, expires);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn sample(state: &str, requests: &RequestCounters) -> String {
        let cluster: ClusterInfo = serde_json::from_value(serde_json::json!({
            "peer": "p:0", "last": 9,
            "cluster": "c", "replica": 1, "leader": 1, "ballot": "1.1", "epoch": 3, "commit": 9, "applied": 8,
            "state": state, "divergent": [], "out_of_service": [], "next_id": 3, "disk": "d", "execution": 1, "sqlite": "3",
            "replicas": [{ "id": 2, "peer": "p:1", "role": "voter", "applied": 7, "lag": 2, "reachable": true,
                           "disk_full": false, "relays": false }],
            "backup": { "url": "s3://b", "age_ms": 2500, "durable_slot": 0 },
            "certificates": [{ "purpose": "http", "expires": "2027-01-01T00:00:00Z", "days_left": 9 }],
        }))
        .unwrap();
        let measured = Measurements {
            lock_waiters: 0,
            cpu_throttled: Duration::ZERO,
            reads_running: 0,
            queues: [("events", 0), ("writes", 5), ("read_indexes", 0)],
            transactions_open: 0,
            disk: Some((1, 2)),
            log_bytes: 0,
            media_absent: 0,
            is_media_failing: false,
        };
        text(&cluster, &measured, requests, &[(DatabaseName::new("shop").unwrap(), Usage::default())])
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
    fn encodes_gauges_counters_and_histograms() {
        let lines = [
            "d3b_is_leader 1",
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
    fn counts_requests_by_route() {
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
        assert!(!text.contains("\"/a\""), "/a received no requests: {text}");
    }

    #[test]
    fn manual_documents_every_alert() {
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
    fn referenced_metrics_exist() {
        let requests = none();
        requests.count(None, StatusCode::OK, Duration::ZERO);
        let text = sample("leader", &requests);
        let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
        let metrics: BTreeSet<String> = types
            .flat_map(|(name, kind)| match kind {
                "histogram" => ["", "_bucket", "_sum", "_count"].map(|suffix| format!("{name}{suffix}")).to_vec(),
                _ => vec![name.to_owned()],
            })
            .collect();
        for file in ["packaging/grafana.json", "packaging/alerts.yml", "man/d3b-http.7", "man/d3b-recovery.7"] {
            let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file);
            let page = std::fs::read_to_string(path).unwrap().replace("\\fB", " ");
            let words = page.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
            let named: BTreeSet<&str> =
                words.filter(|word| word.starts_with("d3b_") && !["d3b_session", "d3b_txid"].contains(word)).collect();
            assert!(!named.is_empty(), "{file} names no metric");
            for name in named {
                assert!(metrics.contains(name), "{file} names {name}, which does not exist");
            }
        }
    }
}
