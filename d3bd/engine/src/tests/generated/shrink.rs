//! Minimizes a log on which replicas diverge.

use d3b::Operation;

use super::ways::Results;
use super::*;

/// Finds and describes a small log on which a replica that restarts after every entry diverges from one that never
/// restarts. Returns `None` if they do not diverge.
pub(crate) fn shrink(log: &[Entry], files: &Files) -> Option<String> {
    let mut reason = difference(log, files)?;
    let mut left = log.to_vec();
    let mut size = left.len() / 2;
    while size > 0 {
        let mut at = 0;
        while at < left.len() {
            let mut fewer = left.clone();
            fewer.drain(at..(at + size).min(left.len()));
            match difference(&fewer, files) {
                Some(other) => {
                    left = fewer;
                    reason = other;
                }
                None => at += size,
            }
        }
        size /= 2;
    }
    let operations = left.iter().map(|entry| match entry.command.as_deref().map(command::decode) {
        Some(Ok(Command { keyed, .. })) => format!("{} {}", keyed.key, describe(&keyed.operation)),
        Some(Err(_)) | None => "nothing".to_owned(),
    });
    Some(format!("{reason}\nin the log\n{}", operations.collect::<Vec<_>>().join("\n")))
}

fn describe(operation: &Operation) -> String {
    match operation {
        Operation::Database(db, DatabaseOperation::Sql(Batch { statements, media, .. })) => {
            let texts: Vec<String> = statements.iter().map(|it| format!("{} {:?}", it.sql, it.arguments)).collect();
            format!("{db} {media:?}\n    {}", texts.join("\n    "))
        }
        _ => format!("{operation:?}"),
    }
}

fn difference(log: &[Entry], files: &Files) -> Option<String> {
    let apply = |restarts: bool| -> Result<Results, String> {
        let mut lab = Lab::in_memory(Options::default());
        lab.files = Files(files.0.clone());
        lab.log = log.to_vec();
        for (index, entry) in lab.log.iter_mut().enumerate() {
            entry.slot = Slot(index as u64 + 1);
        }
        let mut applied = Vec::new();
        while applied.len() < lab.log.len() {
            applied.extend(lab.pull(1).applied);
            if restarts {
                lab.engine().checkpoint().unwrap();
                lab.restart();
            }
        }
        ways::reference(&mut lab, &applied)
    };
    apply(false).and_then(|once| once.compare(&apply(true)?)).err()
}
