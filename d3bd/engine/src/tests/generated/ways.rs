//! Applies the same log under different conditions: other batch sizes, fewer connections, another job order, deferred
//! work, restarts, crashes at any write, and a process in another time zone. Outcomes, fingerprints and contents must
//! be identical.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command as Process;

use super::key_model::is_omitted;
use super::log::{files_in, other_rng};
use super::*;
use crate::tests::crash::content;

/// Environment variable that passes the log's directory to the child process.
const DIRECTORY: &str = "D3B_FUZZ_DIRECTORY";
/// Environment variable that passes the RNG seed to the child process.
const CHOICES: &str = "D3B_FUZZ_CHOICES";

/// A replica's result for each slot, and its final contents.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Results {
    /// The outcome of each slot, where known.
    outcomes: Vec<Option<String>>,
    /// The fingerprint of each slot, where known.
    fingerprints: Vec<Option<String>>,
    content: Vec<String>,
}

impl Results {
    /// Records an entry's result.
    ///
    /// # Errors
    ///
    /// Fails if the slot already has a different result.
    fn add(&mut self, applied: &Applied) -> Result<(), String> {
        let at = applied.slot.0 as usize;
        self.outcomes.resize(self.outcomes.len().max(at), None);
        self.fingerprints.resize(self.fingerprints.len().max(at), None);
        let mut stored = applied.outcome.clone().filter(|outcome| !is_omitted(outcome));
        if let Some(Ok(d3b::OperationResult::Results(results))) = &mut stored {
            results.iter_mut().for_each(|result| result.usage = d3b::RowUsage::default());
        }
        let formatted = stored.map(|outcome| format!("{} {outcome:?}", applied.executed_at));
        agree(applied.slot, &mut self.outcomes[at - 1], formatted)?;
        agree(
            applied.slot,
            &mut self.fingerprints[at - 1],
            applied.fingerprint.map(|bytes| Fingerprint(bytes).to_string()),
        )
    }

    /// Compares with another replica's results.
    ///
    /// # Errors
    ///
    /// Describes the first difference.
    pub fn compare(&self, other: &Results) -> Result<(), String> {
        for (kind, mine, theirs) in
            [("outcomes", &self.outcomes, &other.outcomes), ("fingerprints", &self.fingerprints, &other.fingerprints)]
        {
            for (index, pair) in mine.iter().zip(theirs).enumerate() {
                if let (Some(mine), Some(theirs)) = pair
                    && mine != theirs
                {
                    return Err(format!("slot {}: {kind} differ:\n  {mine}\n  {theirs}", index + 1));
                }
            }
        }
        same_lines(&self.content, &other.content)
    }

    /// Encodes the results for another process.
    fn write(&self) -> String {
        let line = |value: &Option<String>| value.clone().unwrap_or_default().replace('\n', "\u{2028}") + "\n";
        let mut text = format!("{}\n", self.outcomes.len());
        self.outcomes.iter().chain(&self.fingerprints).for_each(|value| text += &line(value));
        self.content.iter().for_each(|content| text += &line(&Some(content.clone())));
        text
    }

    fn read(text: &str) -> Results {
        let mut lines = text.lines();
        let count: usize = lines.next().unwrap().parse().unwrap();
        let mut rest = lines.map(|line| line.replace('\u{2028}', "\n"));
        let mut part = || {
            let part: Vec<String> = rest.by_ref().take(count).collect();
            part.into_iter().map(|value| if value.is_empty() { None } else { Some(value) }).collect()
        };
        Results { outcomes: part(), fingerprints: part(), content: rest.collect() }
    }
}

fn agree(slot: Slot, known: &mut Option<String>, new: Option<String>) -> Result<(), String> {
    match (&known, new) {
        (Some(before), Some(now)) if *before != now => {
            Err(format!("slot {slot} has two results:\n  {before}\n  {now}"))
        }
        (Some(_), _) | (None, None) => Ok(()),
        (None, Some(now)) => {
            *known = Some(now);
            Ok(())
        }
    }
}

/// Compares contents line by line.
///
/// # Errors
///
/// Describes the first line that appears on only one side.
pub(crate) fn same_lines(mine: &[String], theirs: &[String]) -> Result<(), String> {
    let only = |some: &[String], others: &[String]| some.iter().find(|line| !others.contains(line)).cloned();
    if mine == theirs {
        return Ok(());
    }
    Err(format!("content differs:\n  {:?}\n  {:?}", only(mine, theirs), only(theirs, mine)))
}

/// The results of the lab that generated the log.
pub(crate) fn reference(lab: &mut Lab, applied: &[Applied]) -> Result<Results, String> {
    let mut results = Results::default();
    applied.iter().try_for_each(|applied| results.add(applied))?;
    lab.engine().checkpoint().unwrap();
    results.content = content(lab);
    crate::tests::quotas::check_sizes(lab)?;
    Ok(results)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    /// In batches, with restarts between some of them.
    Restarts,
    /// In batches, with restarts, and crashes in some of them.
    Crashes,
}

/// Applies a log with random settings and batches.
pub(crate) fn apply_otherwise(log: &[Entry], files: Files, rng: &mut Rng, way: Way) -> Result<Results, String> {
    let mut lab = Lab::in_memory(Options {
        connections_max: 1 + rng.below(3) as usize,
        open_entries_max: rng.below(30) as usize,
        defers_on: Some(ReplicaId(1 + rng.below(2) as u32)),
        ..Options::default()
    });
    lab.log = log.to_vec();
    lab.files = files;
    lab.order = Some(Rng::new(rng.below(u64::MAX)));
    let batch_max = 1 + rng.below(40);
    let mut results = Results::default();
    while (lab.engine().applied().0 as usize) < lab.log.len() {
        let crashes = way == Way::Crashes && rng.one_in(2);
        if crashes {
            d3b_sqlite::testing::fail_writes_after(Some(rng.below(30)));
        }
        let batch = 1 + rng.below(batch_max) as usize;
        let marks = rng.one_in(3);
        let end = Slot(lab.engine().queued().0 + batch as u64);
        if marks && !rng.one_in(4) {
            lab.engine().scheduler.request_flush_all(end);
        }
        let result = lab.try_pull(batch);
        // A job that has not been collected yet may have hit the failing writes.
        let has_failed = !lab.engine().scheduler.failures.by_database.is_empty();
        if has_failed && !crashes {
            return Err(format!("a job failed: {:?}", lab.engine().scheduler.failures));
        }
        let may_have_failed = has_failed || crashes && lab.jobs.iter().any(|(_, has_run)| *has_run);
        let crashed = result.is_err() || may_have_failed || (marks && lab.engine().checkpoint().is_err());
        if let Ok(progress) = result {
            progress.applied.iter().try_for_each(|applied| results.add(applied))?;
        } else if !crashes {
            return Err(format!("the replica stopped: {:?}", result.err()));
        }
        if crashed || rng.one_in(6) {
            lab.engine = None;
            lab.jobs = Vec::new();
            d3b_sqlite::testing::fail_writes_after(None);
            lab.restart();
        }
        d3b_sqlite::testing::fail_writes_after(None);
    }
    lab.finish().iter().try_for_each(|applied| results.add(applied))?;
    lab.engine().checkpoint().unwrap();
    results.content = content(&lab);
    Ok(results)
}

/// Applies a lab's log in a child process with a different time zone.
pub(crate) fn apply_elsewhere(lab: &Lab, seed: u64) -> Result<Results, String> {
    let entries: Vec<(u64, Option<Vec<u8>>)> =
        lab.log.iter().map(|entry| (entry.time_ms, entry.command.clone())).collect();
    fs::write(lab.directory.path().join("log"), postcard::to_vec(&entries).unwrap()).unwrap();
    let zone = other_rng(seed, 99).one_of(&["XYZ-9:30", "ABC7", "UTC0", "Pacific/Apia"]).to_owned();
    let child = Process::new(env::var_os("D3B_FUZZ_OTHER").map_or_else(|| env::current_exe().unwrap(), PathBuf::from))
        .args(["--exact", "tests::generated::ways::elsewhere", "--nocapture"])
        .env(DIRECTORY, lab.directory.path())
        .env(CHOICES, seed.to_string())
        .env("TZ", &zone)
        .output()
        .unwrap();
    if !child.status.success() {
        return Err(format!("the process in zone {zone} failed: {}", String::from_utf8_lossy(&child.stderr)));
    }
    Ok(Results::read(&fs::read_to_string(lab.directory.path().join("results")).unwrap()))
}

/// Entry point for the child process of `apply_elsewhere`. Does nothing when run as an ordinary test.
#[test]
fn elsewhere() {
    let Some(directory) = env::var_os(DIRECTORY).map(PathBuf::from) else { return };
    let seed: u64 = env::var(CHOICES).unwrap().parse().unwrap();
    let log = read_log(&directory);
    let results = apply_otherwise(&log, files_in(&directory), &mut other_rng(seed, 3), Way::Restarts).unwrap();
    fs::write(directory.join("results"), results.write()).unwrap();
}

fn read_log(directory: &Path) -> Vec<Entry> {
    let entries: Vec<(u64, Option<Vec<u8>>)> = postcard::from_bytes(&fs::read(directory.join("log")).unwrap()).unwrap();
    let entry = |(index, (time_ms, command)): (usize, _)| Entry {
        slot: Slot(index as u64 + 1),
        time_ms,
        execution: EXECUTION,
        command,
        budget: None,
        voided: false,
    };
    entries.into_iter().enumerate().map(entry).collect()
}
