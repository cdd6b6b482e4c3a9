//! The benchmark report. Its JSON fields are documented in `docs/guides/benchmarking.md`.

use std::time::Duration;

use d3b::Value;
use d3bctl::cli::Format;
use d3bctl::error::Result;
use d3bctl::output::{Column, Output, columns, json, text};
use d3bctl::session::Session;
use serde::Serialize;

use super::charts;
use super::verify::Verification;
use super::{Bench, BenchTarget};
use crate::d3b::Spec;
use crate::measure::{Latency, LoadOutcome, TimelinePoint};
use crate::mix::OperationKind;
use crate::tpcb::BeginMode;

/// Above this CPU utilization, the load generator may have been the bottleneck.
const BUSY: f64 = 0.9;

/// Latencies in microseconds.
#[derive(Debug, Clone, Copy, Serialize)]
struct Latencies {
    mean: f64,
    p50: u64,
    p90: u64,
    p99: u64,
    p999: u64,
    max: u64,
}

impl Latencies {
    fn new(latency: &Latency) -> Latencies {
        Latencies {
            mean: rounded(latency.mean()),
            p50: latency.quantile(0.5),
            p90: latency.quantile(0.9),
            p99: latency.quantile(0.99),
            p999: latency.quantile(0.999),
            max: latency.max(),
        }
    }
}

#[derive(Debug, Clone, Serialize)]
struct KindReport {
    kind: String,
    completed: u64,
    per_second: f64,
    rows_per_second: f64,
    latency_us: Latencies,
}

/// The load generator's own overhead.
#[derive(Debug, Serialize)]
struct GeneratorReport {
    cpu_us_per_request: f64,
    /// Average CPU utilization per thread, from 0 to 1.
    busy: f64,
}

#[derive(Debug, Serialize)]
struct OpenLoop {
    rate: f64,
    backlog_max: u64,
    unsent: u64,
}

#[derive(Debug, Serialize)]
struct TpcbReport {
    scale: u64,
    begin: BeginMode,
    think_ms: f64,
    conflicts: u64,
    /// Conflicts as a percentage of the transactions that committed or conflicted.
    conflict_percent: f64,
}

impl TpcbReport {
    fn new(spec: &Spec, outcome: &LoadOutcome) -> Option<TpcbReport> {
        let commits = outcome.kinds.iter().find(|kind| kind.name == OperationKind::Tpcb.name())?.done;
        let conflicts = outcome.conflicts;
        Some(TpcbReport {
            scale: spec.tpcb.scale,
            begin: spec.tpcb.begin,
            think_ms: rounded(spec.tpcb.think.as_secs_f64() * 1000.0),
            conflicts,
            conflict_percent: rounded(100.0 * conflicts as f64 / (commits + conflicts).max(1) as f64),
        })
    }
}

#[derive(Debug, Serialize)]
pub(super) struct Report<'a> {
    work: String,
    endpoints: Vec<String>,
    target: BenchTarget,
    clients: u32,
    threads: u32,
    databases: usize,
    batch: u64,
    size: usize,
    media_size: usize,
    warm_up_seconds: f64,
    seconds: f64,
    interrupted: bool,
    completed: u64,
    per_second: f64,
    latency_us: Latencies,
    kinds: Vec<KindReport>,
    longest_gap_ms: Option<f64>,
    open_loop: Option<OpenLoop>,
    tpcb: Option<TpcbReport>,
    errors: u64,
    refused: u64,
    unknown: u64,
    reconnects: u64,
    messages: Vec<String>,
    generator: GeneratorReport,
    timeline: &'a [TimelinePoint],
    verification: &'a Verification,
    /// Used only for the histogram in table output.
    #[serde(skip)]
    latency: Latency,
}

fn rounded(number: f64) -> f64 {
    (number * 100.0).round() / 100.0
}

impl<'a> Report<'a> {
    pub(super) fn new(
        arguments: &Bench,
        spec: &Spec,
        outcome: &'a LoadOutcome,
        verification: &'a Verification,
        session: &Session,
    ) -> Report<'a> {
        let seconds = outcome.measured.as_secs_f64().max(f64::EPSILON);
        let kinds = outcome.kinds.iter().map(|kind| KindReport {
            kind: kind.name.to_owned(),
            completed: kind.done,
            per_second: rounded(kind.done as f64 / seconds),
            rows_per_second: rounded(kind.rows as f64 / seconds),
            latency_us: Latencies::new(&kind.latency),
        });
        let threads = arguments.threads.min(arguments.clients);
        let open_loop =
            arguments.rate.map(|rate| OpenLoop { rate, backlog_max: outcome.backlog_max, unsent: outcome.unsent });
        Report {
            work: spec.mix.to_string(),
            endpoints: session.client.endpoints().iter().map(ToString::to_string).collect(),
            target: arguments.target,
            clients: arguments.clients,
            threads,
            databases: spec.databases.len(),
            batch: spec.batch,
            size: spec.size,
            media_size: spec.media_size,
            warm_up_seconds: arguments.warm_up.as_secs_f64(),
            seconds: (seconds * 1000.0).round() / 1000.0,
            interrupted: outcome.interrupted,
            completed: outcome.done(),
            per_second: rounded(outcome.rate()),
            latency_us: Latencies::new(&outcome.latency()),
            kinds: kinds.collect(),
            longest_gap_ms: outcome.gap.map(|gap| rounded(gap.as_secs_f64() * 1000.0)),
            open_loop,
            tpcb: TpcbReport::new(spec, outcome),
            errors: outcome.errors,
            refused: outcome.refused,
            unknown: outcome.unknown,
            reconnects: outcome.reconnects,
            messages: outcome.examples.clone(),
            generator: GeneratorReport {
                cpu_us_per_request: rounded(outcome.cpu_per_operation().as_secs_f64() * 1e6),
                busy: rounded(outcome.cpu.as_secs_f64() / seconds / f64::from(threads)),
            },
            timeline: &outcome.timeline,
            verification,
            latency: outcome.latency(),
        }
    }

    pub(super) fn write(&self, timeline: bool, output: &mut Output) -> Result<()> {
        match output.format() {
            Format::Json | Format::Ndjson => return output.line(&json(self)),
            Format::Csv | Format::Line => return output.list(&[], KIND_COLUMNS, &self.rows()),
            Format::Table => {}
        }
        output.object(&[], self.head())?;
        output.raw(b"\n")?;
        output.list(&[], KIND_COLUMNS, &self.rows())?;
        output.raw(b"\n")?;
        for chart in [charts::histogram(&self.latency.counts()), charts::throughput(self.timeline, self.seconds)] {
            if !chart.is_empty() {
                output.raw(format!("{}\n\n", chart.join("\n")).as_bytes())?;
            }
        }
        if timeline {
            output.list(&[], SECOND_COLUMNS, self.timeline)?;
            output.raw(b"\n")?;
        }
        output.object(&[], self.tail())?;
        for message in self.messages.iter().chain(&self.verification.problems) {
            output.line(format!("  {message}").as_bytes())?;
        }
        Ok(())
    }

    /// Returns one row per operation kind, plus a total if there are several.
    fn rows(&self) -> Vec<KindReport> {
        let mut rows = self.kinds.clone();
        if rows.len() > 1 {
            rows.push(KindReport {
                kind: "all".to_owned(),
                completed: self.completed,
                per_second: self.per_second,
                rows_per_second: self.kinds.iter().map(|kind| kind.rows_per_second).sum(),
                latency_us: self.latency_us,
            });
        }
        rows
    }

    fn head(&self) -> Vec<(&'static str, Value)> {
        let databases = match self.databases {
            1 => String::new(),
            several => format!(" over {several} databases"),
        };
        let target = match self.target {
            BenchTarget::All => counted(self.endpoints.len() as u64, "endpoint"),
            BenchTarget::First => "the first endpoint".to_owned(),
            BenchTarget::Leader => "the leader".to_owned(),
        };
        let clients = counted(self.clients.into(), "client");
        let loops = match &self.open_loop {
            Some(open) => format!("open loop, {} requests/s", open.rate),
            None => "closed loop".to_owned(),
        };
        let ended = if self.interrupted { ", stopped early" } else { "" };
        let tpcb = self.tpcb.as_ref().map_or_else(String::new, |TpcbReport { scale, begin, think_ms, .. }| {
            format!(", scale {scale}, {}, {think_ms} ms between statements", begin.sql())
        });
        vec![
            ("work", text(format!("{}{databases}{tpcb}", self.work))),
            ("load", text(format!("{loops}, {clients} on {target}"))),
            ("measured", text(format!("{} s after {} s of warm-up{ended}", self.seconds, self.warm_up_seconds))),
        ]
    }

    fn tail(&self) -> Vec<(&'static str, Value)> {
        let mut fields = Vec::new();
        if let Some(gap) = self.longest_gap_ms {
            fields.push(("longest gap", text(format!("{gap} ms without an acknowledged write"))));
        }
        if let Some(open) = &self.open_loop {
            let backlog =
                format!("at most {} requests waited for a client; {} were never sent", open.backlog_max, open.unsent);
            fields.push(("backlog", text(backlog)));
        }
        if let Some(TpcbReport { conflicts, conflict_percent, .. }) = &self.tpcb {
            fields.push(("conflicts", text(format!("{conflicts}, {conflict_percent} % of transactions"))));
        }
        let failures = [
            (self.errors, "failed"),
            (self.refused, "temporarily rejected"),
            (self.unknown, "with unknown outcome"),
            (self.reconnects, "connections lost or refused"),
        ];
        let failures: Vec<String> =
            failures.iter().filter(|(count, _)| *count > 0).map(|(count, what)| format!("{count} {what}")).collect();
        fields.push(("failures", text(if failures.is_empty() { "none".to_owned() } else { failures.join(", ") })));
        let GeneratorReport { cpu_us_per_request, busy } = &self.generator;
        let warning = if *busy >= BUSY { "; it may have been the bottleneck, see --threads" } else { "" };
        let percent = busy * 100.0;
        let cost = format!("used {cpu_us_per_request} us of CPU per request, {percent:.0} % of a core{warning}");
        fields.push(("generator", text(cost)));
        fields.push(("verified", text(verified(self.verification))));
        fields
    }
}

fn counted(count: u64, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

/// Summarizes the verification in one line.
fn verified(verification: &Verification) -> String {
    let written = [
        (verification.rows, "row"),
        (verification.changes, "change"),
        (verification.files, "file"),
        (verification.transactions, "transaction"),
    ];
    let written: Vec<String> =
        written.iter().filter(|(count, _)| *count > 0).map(|(count, what)| counted(*count, what)).collect();
    let written = if written.is_empty() { "nothing was written".to_owned() } else { written.join(", ") };
    let checked = verification.replicas.len() - verification.unchecked();
    let replicas = counted(checked as u64, "replica");
    let slot = verification.slot;
    let found = match verification.problems.len() as u64 {
        0 if checked == 0 => "on no replica".to_owned(),
        0 => format!("on {replicas} at slot {slot}, with equal fingerprints"),
        problems => format!("MISMATCH: {} on {replicas} at slot {slot}", counted(problems, "problem")),
    };
    let unchecked = verification.replicas.iter().filter_map(|replica| Some((replica.id, replica.error.as_ref()?)));
    let unchecked: String = unchecked.map(|(id, cause)| format!("; cannot verify replica {id}: {cause}")).collect();
    format!("{written} {found}{unchecked}")
}

fn milliseconds(micros: u64) -> Value {
    text(format!("{:.3}", Duration::from_micros(micros).as_secs_f64() * 1000.0))
}

const KIND_COLUMNS: &[Column<KindReport>] = columns![
    kind,
    completed,
    "per second" = |row| text(format!("{:.1}", row.per_second)),
    "rows/s" = |row| text(format!("{:.1}", row.rows_per_second)),
    "p50 ms" = |row| milliseconds(row.latency_us.p50),
    "p90 ms" = |row| milliseconds(row.latency_us.p90),
    "p99 ms" = |row| milliseconds(row.latency_us.p99),
    "p99.9 ms" = |row| milliseconds(row.latency_us.p999),
    "max ms" = |row| milliseconds(row.latency_us.max),
];

const SECOND_COLUMNS: &[Column<TimelinePoint>] = columns![
    second,
    completed,
    "p50 ms" = |second| milliseconds(second.p50_us),
    "p99 ms" = |second| milliseconds(second.p99_us),
    "max ms" = |second| milliseconds(second.max_us),
];
