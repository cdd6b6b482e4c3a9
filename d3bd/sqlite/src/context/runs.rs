//! Reports what user statements have cost, for statistics. No outcome may depend on it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use d3b::RowUsage;

use crate::prepare::Admission;
use crate::{context, heap};

/// One run of a user statement, which may have failed.
#[derive(Debug, Clone)]
pub struct StatementRun {
    /// See [`Admission::normalized`].
    pub statement: Arc<str>,
    pub time: Duration,
    pub rows: RowUsage,
}

/// Runs statements that d3b has generated, without reporting them.
pub fn uncounted<T>(work: impl FnOnce() -> T) -> T {
    context::OperationContext { is_counted: Some(&|| false), ..Default::default() }.run(work).0
}

/// Times a statement, if the context receives [runs](context::OperationContext::runs).
#[derive(Debug, Clone, Copy)]
pub struct RunTimer(Option<Instant>);

impl RunTimer {
    #[must_use]
    pub fn start() -> RunTimer {
        RunTimer(context::is_set(|context| context.runs.is_some()).then(Instant::now))
    }

    /// Reports the statement. It must have compiled, because otherwise part of a value could look like a name.
    pub fn report(self, admission: &mut Admission, sql: &str, rows: RowUsage) {
        let is_counted = context::is_set(|context| context.is_counted.is_none_or(|is_counted| is_counted()));
        let Some(started_at) = self.0.filter(|_| is_counted) else { return };
        let time = started_at.elapsed();
        // Only one replica reports a logged write, so this memory must not count toward its limits.
        heap::uncounted(|| {
            let run = StatementRun { statement: admission.normalized(sql), time, rows };
            context::get(|context| context.runs.map(|receive| receive(run)));
        });
    }
}
