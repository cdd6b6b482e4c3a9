//! Tests of held and voided entries, and of [`crate::Engine::has_applied`].

use d3b::entry::{Hold, HoldReport};

use super::*;

const INSERT: &str = "INSERT INTO t VALUES(2)";

fn lab() -> Lab {
    let mut lab = Lab::with_database("shop");
    lab.one(sql("shop", &["CREATE TABLE t(x)"]));
    lab
}

fn void_last(lab: &mut Lab) {
    lab.log.last_mut().expect("an entry was appended").voided = true;
}

#[test]
fn voided_entry_is_rejected_and_has_no_effect() {
    let apply = |batch: usize| {
        let mut lab = lab();
        lab.append(sql("shop", &["INSERT INTO t VALUES(1)"]));
        lab.append_keyed("poison", sql("shop", &[INSERT]));
        void_last(&mut lab);
        lab.append(create("other"));
        void_last(&mut lab);
        // The client retries.
        lab.append_keyed("poison", sql("shop", &[INSERT]));
        let applied = lab.catch_up(batch);
        let rejected = applied[1].slot;
        applied[1..].iter().for_each(|applied| check_code(applied, Code::Voided));
        assert_eq!(applied[3].executed_at, rejected);
        assert_eq!(lab.value("shop", "SELECT group_concat(x) FROM t"), Value::Text("1".to_owned()));
        // Another replica's catalogue may have committed the entry before it was voided, so the database exists.
        assert_eq!(
            lab.value("other", "SELECT count(*) FROM sqlite_schema WHERE name NOT LIKE 'sqlite%'"),
            Value::Integer(0)
        );
        lab.fingerprints()
    };
    assert_eq!(apply(1), apply(10));
}

#[test]
fn has_applied_reflects_database_state() {
    let mut lab = lab();
    lab.append(sql("shop", &[INSERT]));
    lab.append(create("other"));
    let has_applied = |lab: &mut Lab, slot: u64| {
        let entry = lab.log[slot as usize - 1].clone();
        assert_eq!(entry.slot, Slot(slot));
        lab.engine().has_applied(&entry.borrow()).unwrap()
    };
    assert_eq!([2, 3, 4].map(|slot| has_applied(&mut lab, slot)), [true, false, false]);
    lab.catch_up(10);
    // After the restart the databases are ahead of the durable mark.
    lab.restart();
    assert_eq!(lab.engine().applied(), Slot::ZERO);
    assert_eq!([2, 3, 4].map(|slot| has_applied(&mut lab, slot)), [true, true, true]);
}

#[test]
fn replacement_voided_after_catalogue_commit_keeps_old_rows() {
    let mut lab = Lab::with_tables(Options::default(), ["shop", "other"]);
    results(&lab.one(sql("shop", &["INSERT INTO t VALUES('precious')"])));
    let image = lab.blob(&database_file("CREATE TABLE u(x)"));
    let replace = upload("shop", Some(image), InsertMode::Replace);
    lab.append_keyed("once", replace.clone());
    // The process crashes while building the file.
    lab.slow = Some(DatabaseId::derive(&name("shop"), "once\x006"));
    assert_eq!(lab.pull(1).applied, []);
    lab.restart();
    let entry = lab.log[5].clone();
    assert!(!lab.engine().has_applied(&entry.borrow()).unwrap());
    lab.log[5].voided = true;
    check_code(lab.catch_up(100).last().unwrap(), Code::Voided);
    check_code(&lab.one_keyed("once", replace), Code::Voided);
    lab.engine().checkpoint().unwrap();
    assert_eq!(lab.value("shop", "SELECT x FROM t"), Value::Text("precious".to_owned()));
    assert_eq!(lab.fingerprints(), lab.replica(100).fingerprints());
}

#[test]
fn catalogue_change_that_always_fails_is_rejected_once_voided() {
    // A restarted replica knows of the void before it executes the entry.
    let apply = |restarts| {
        let mut lab = lab();
        let path = crate::database::path(&lab.databases(), DatabaseId::catalogue());
        let (catalogue, _guard) = d3b_sqlite::connection::open_writer(&path).unwrap();
        catalogue.execute_batch("INSERT INTO tables(name, fileid) VALUES('broken', '')").unwrap();
        drop(catalogue);
        lab.append(create("broken"));
        assert_eq!(lab.pull(1).applied, []);
        let [failed] = lab.engine().scheduler.failures.entries()[..] else { panic!("the entry should fail") };
        let applied = if restarts {
            void_last(&mut lab);
            lab.restart();
            lab.catch_up(10)
        } else {
            lab.engine().void(failed).unwrap();
            lab.finish()
        };
        check_code(applied.last().unwrap(), Code::Voided);
        let next = lab.one(create("other"));
        catalogue_result(&next);
        next.fingerprint
    };
    assert_eq!(apply(false), apply(true));
}

/// Holds `slots`, and starts a job for all of the log. Once the engine has decided about them, it voids `voided` and ends the hold.
fn cancel(lab: &mut Lab, slots: &[u64], voided: &[u64]) -> (HoldReport, Vec<Applied>) {
    let to_slots = |slots: &[u64]| slots.iter().copied().map(Slot).collect::<Vec<_>>();
    let Lab { engine: Some(engine), log, files, .. } = lab else { panic!("the engine is not running") };
    engine.scheduler.set_hold(Hold { epoch: 1, slots: to_slots(slots) }, &[]);
    engine.queue(log[engine.queued().0 as usize..].iter().map(Entry::borrow)).unwrap();
    let mut job = engine.next_job().unwrap().expect("entries are queued");
    let report = std::thread::scope(|scope| {
        scope.spawn(|| job.run(files));
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        let reports = std::iter::repeat_with(|| engine.scheduler.review_hold());
        let report = reports
            .take_while(|_| std::time::Instant::now() < deadline)
            .flatten()
            .find(|it| it.promised.len() + it.refused.len() == slots.len());
        engine.scheduler.set_hold(Hold::default(), &to_slots(voided));
        report.expect("the engine did not decide")
    });
    engine.end_job(job).unwrap();
    voided.iter().for_each(|slot| log[*slot as usize - 1].voided = true);
    (report, lab.catch_up(10))
}

#[test]
fn held_entry_takes_effect_unless_it_is_voided() {
    for statement in [INSERT, "VACUUM", "INSERT OR ROLLBACK INTO t(rowid, x) VALUES(1, 2)"] {
        for voided in [&[][..], &[4], &[5], &[4, 5]] {
            let mut lab = lab();
            for statement in
                ["INSERT INTO t VALUES(1)", statement, "INSERT INTO t VALUES(3)", "INSERT INTO t VALUES(4)"]
            {
                lab.append(sql("shop", &[statement]));
            }
            let (mut report, applied) = cancel(&mut lab, &[2, 4, 5], voided);
            report.promised.sort();
            assert_eq!((report.refused, report.promised), (vec![Slot(2)], vec![Slot(4), Slot(5)]));
            let is_voided = |it: &&Applied| matches!(&it.outcome, Some(Err(error)) if error.code == Code::Voided);
            assert_eq!(applied.iter().filter(is_voided).map(|it| it.slot.0).collect::<Vec<_>>(), voided, "{statement}");
            assert_eq!(applied.len(), 4);
            assert_eq!(lab.fingerprints(), lab.replica(1).fingerprints(), "{statement}, {voided:?}");
        }
    }
}

#[test]
fn entry_that_an_earlier_process_may_have_acknowledged_is_not_promised() {
    let mut lab = lab();
    lab.append(sql("shop", &[INSERT]));
    lab.append(sql("shop", &[INSERT]));
    lab.engine().scheduler.failures.possibly_applied = Slot(3);
    let (report, _) = cancel(&mut lab, &[3, 4], &[]);
    assert_eq!((report.refused, report.promised), (vec![Slot(3)], vec![Slot(4)]));
}

#[test]
fn entry_that_the_file_already_contains_is_not_promised() {
    let mut lab = lab();
    lab.engine().checkpoint().unwrap();
    lab.one(sql("shop", &[INSERT]));
    lab.restart();
    lab.append(sql("shop", &[INSERT]));
    let Lab { engine: Some(engine), log, files, .. } = &mut lab else { panic!("the engine is not running") };
    engine.scheduler.set_hold(Hold { epoch: 1, slots: vec![Slot(3)] }, &[]);
    engine.queue(log[2..].iter().map(Entry::borrow)).unwrap();
    let mut job = engine.next_job().unwrap().unwrap();
    assert_eq!(engine.scheduler.review_hold(), None);
    job.run(files);
    assert_eq!(engine.scheduler.review_hold().unwrap().refused, [Slot(3)]);
    engine.end_job(job).unwrap();
}

#[test]
fn voided_retry_keeps_the_outcome_of_its_first_attempt() {
    let mut lab = lab();
    lab.one_keyed("once", sql("shop", &[INSERT]));
    lab.append_keyed("once", sql("shop", &[INSERT]));
    let (_, applied) = cancel(&mut lab, &[4], &[4]);
    assert_eq!((results(&applied[0])[0].rows_affected, applied[0].executed_at), (1, Slot(3)));
    assert!(lab.engine().scheduler.corrupt().is_empty());
}

#[test]
fn entry_that_waits_for_a_thread_is_promised() {
    let mut lab = lab();
    lab.one(sql("shop", &[INSERT]));
    lab.append(sql("shop", &[INSERT]));
    let Lab { engine: Some(engine), log, .. } = &mut lab else { panic!("the engine is not running") };
    engine.scheduler.set_hold(Hold { epoch: 1, slots: vec![Slot(4)] }, &[]);
    engine.queue(log[3..].iter().map(Entry::borrow)).unwrap();
    assert_eq!(engine.scheduler.review_hold().unwrap().promised, [Slot(4)]);
    engine.scheduler.set_hold(Hold { epoch: 2, slots: Vec::new() }, &[Slot(4)]);
    check_code(&lab.finish()[0], Code::Voided);
}

/// A `VACUUM` counts as finished when it starts.
#[test]
fn entry_after_a_finished_one_can_be_promised() {
    let slice = crate::TimeSlice::default();
    slice.begin_job(&[]);
    assert_eq!(slice.is_before(Slot(5)), None);
    slice.set_entry(Some(Slot(4)));
    assert!(slice.finish_entry());
    assert_eq!([4, 5].map(|slot| slice.is_before(Slot(slot))), [Some(false), Some(true)]);
}
