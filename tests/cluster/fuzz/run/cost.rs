//! Checks that d3b's bookkeeping does not change the complexity of a write.
//!
//! The measure is the CPU time that replicas charge to the database, which leaves out other databases and background
//! tasks. Every replica executes the write, and the cheapest one counts. The allowances assume an optimized `d3bd`.

use std::time::Duration;

use d3b_sqlite::time_slice::thread_cpu_time;

use super::Run;
use crate::failure::{Checked, Oracle, body, successful};
use crate::script::Request;

/// d3b may take this multiple of the model's CPU time, plus the allowances.
const FACTOR: u32 = 5;
const PER_REQUEST: Duration = Duration::from_millis(15);
const PER_STATEMENT: Duration = Duration::from_millis(1);
/// Pays for the hooks on each changed row, where SQLite visits each row too.
const PER_STEP: Duration = Duration::from_micros(1);

impl Run<'_> {
    /// Sends the statements as a batch. The change feed must be off, because it has to record every row.
    pub(super) fn measure(&mut self, request: &Request) -> Checked {
        // Otherwise the batch could pay for the checkpoint of earlier writes.
        self.system.checkpoint()?;
        let before = self.charges(&request.db)?;
        let reply = self.post_batch(request, false)?;
        let after = self.charges(&request.db)?;
        let used = after.iter().zip(before).map(|(after, before)| after.saturating_sub(before)).min();
        let mut plain = Duration::ZERO;
        let mut steps = None;
        self.judge(request, "the batch", reply, |database| {
            let started = thread_cpu_time();
            let session = database.connect();
            let results = session.batch(&request.statements, false)?;
            plain = thread_cpu_time() - started;
            steps = u32::try_from(session.steps()).ok();
            Ok(results)
        })?;
        let (Some(used), Some(steps)) = (used, steps) else { return Ok(()) };
        self.count("checks: cost");
        if used.is_zero() {
            return Oracle::Cost.fail("a write is not charged", &request.statements[0]);
        }
        if used > FACTOR * plain + PER_REQUEST + PER_STATEMENT * request.statements.len() as u32 + PER_STEP * steps {
            let verb: Vec<&str> = request.statements[0].split(' ').take(2).collect();
            let detail = format!("{used:?} of CPU time, but {plain:?} and {steps} steps in SQLite");
            return Oracle::Cost.fail(format!("{} is too expensive", verb.join(" ")), detail);
        }
        Ok(())
    }

    fn charges(&mut self, db: &str) -> Checked<Vec<Duration>> {
        let mut charges = Vec::new();
        for machine in self.system.healthy() {
            let url = self.system.url(machine, &format!("/v1/db/{db}"));
            // A read makes the replica execute its deferred writes.
            self.query(&url, "SELECT 1")?;
            let info = body(&successful(self.system.get(&url)?)?);
            charges.push(Duration::from_micros(info["cpu_us"].as_u64().expect("missing CPU time")));
        }
        Ok(charges)
    }
}
