//! Tests of the sinks in the catalogue and the changes that they read.

use d3b::sink::{SINKS_EXECUTION, SinkChange, SinkProgress, SinkSource, SinkTarget, StoredSink};

use super::restore::{back_up, restore};
use super::*;
use crate::reader::SinkPage;

pub(super) fn add(db: &str, url: &str) -> Operation {
    let target = Box::new(SinkTarget { url: url.to_owned(), ..SinkTarget::default() });
    Operation::from(SinkChange::Add { db: name(db), target })
}

fn report(id: u64, next: Slot) -> Operation {
    Operation::from(SinkChange::Report([(id, SinkProgress { next, ..SinkProgress::default() })].into()))
}

fn sinks(lab: &mut Lab) -> Vec<StoredSink> {
    lab.engine().readers().catalogue.sinks().unwrap()
}

/// The page that the first sink would send next.
fn page(lab: &mut Lab) -> SinkPage {
    let sink = sinks(lab).remove(0);
    let id = lab.id("shop");
    assert_eq!(sink.source, SinkSource::Database(id));
    lab.engine().readers().feeds.sink_page(&sink.db, id, sink.progress.next, usize::MAX).unwrap()
}

/// A lab with a sink on the database `shop`, and the sink's ID.
fn shop_with_sink() -> (Lab, u64) {
    let mut lab = shop();
    lab.one(DatabaseOperation::KeepChanges { keep: true }.on(name("shop")));
    let id = results(&lab.one(add("shop", "http://a")))[0].counters.last_insert_rowid;
    (lab, id.cast_unsigned())
}

#[test]
fn sink_position_never_decreases() {
    let (mut lab, id) = shop_with_sink();
    check_code(&lab.one(add("shop", "http://a")), Code::Exists);
    check_code(&lab.one(add("nowhere", "http://a")), Code::DatabaseNotFound);
    let first = lab.one(sql("shop", &["INSERT INTO t VALUES(1, 1)"])).slot;
    let second = lab.one(sql("shop", &["INSERT INTO t VALUES(2, 2)"])).slot;
    assert_eq!(page(&mut lab).page.entries.len(), 2);
    lab.one(report(id, first.next()));
    lab.one(report(id, first));
    lab.restart();
    lab.catch_up(3);
    let SinkPage { gap, page } = page(&mut lab);
    assert_eq!((gap, page.entries.len(), page.entries[0].slot), (None, 1, second));
    assert_eq!(lab.replica(1).fingerprints(), lab.fingerprints());
    results(&lab.one(Operation::from(SinkChange::Remove { id })));
    results(&lab.one(report(id, second.next())));
    check_code(&lab.one(Operation::from(SinkChange::Remove { id })), Code::NotFound);
    assert_eq!(sinks(&mut lab), []);
}

#[test]
fn backlog_is_bounded_and_overflow_is_a_gap() {
    let (mut lab, _) = shop_with_sink();
    let from = sinks(&mut lab)[0].progress.next;
    let id = lab.id("shop");
    let backlog = |lab: &mut Lab| lab.engine().readers().feeds.backlog(&name("shop"), id, from).unwrap();
    assert_eq!(backlog(&mut lab), Default::default());
    let insert = || sql("shop", &["INSERT INTO t(x) VALUES(randomblob(10000))"]);
    lab.one(insert());
    assert!((10_000..10_200).contains(&backlog(&mut lab).bytes) && backlog(&mut lab).since_ms.is_some());
    let slots: Vec<Slot> = (0..30).map(|_| lab.one(insert()).slot).collect();
    assert!((100_000..=128 << 10).contains(&backlog(&mut lab).bytes));
    let SinkPage { gap, page } = page(&mut lab);
    let retained: Vec<Slot> = slots.into_iter().filter(|slot| *slot > gap.unwrap()).collect();
    assert_eq!(page.entries.iter().map(|entry| entry.slot).collect::<Vec<_>>(), retained);
}

#[test]
fn sink_follows_replacement_but_not_recreated_database() {
    let (mut lab, id) = shop_with_sink();
    let replaced = lab.one(upload("shop", None, InsertMode::Replace)).slot;
    assert_eq!(page(&mut lab).gap, Some(replaced));
    let dropped = lab.one(delete("shop")).slot;
    lab.one(create("shop"));
    lab.one(delete("shop"));
    lab.one(create("shop"));
    lab.one(report(id, dropped));
    assert_eq!(sinks(&mut lab)[0].source, SinkSource::Dropped(dropped));
    lab.one(report(id, dropped.next()));
    assert_eq!(sinks(&mut lab), [], "the sink is removed once its receiver has been notified of the drop");
}

#[test]
fn restored_sink_is_paused_at_a_gap() {
    let (mut old, id) = shop_with_sink();
    old.one(report(id, Slot(1_000)));
    let mut lab = Lab::in_memory(Options::default());
    let manifest = back_up(&mut old, &mut lab);
    lab.execution = SINKS_EXECUTION - 1;
    check_code(&lab.one(restore(manifest)), Code::NotADatabase);
    lab.execution = SINKS_EXECUTION;
    let restored = lab.one(restore(manifest)).slot;
    assert!(sinks(&mut lab)[0].is_paused);
    assert_eq!(page(&mut lab).gap, Some(restored));
}
