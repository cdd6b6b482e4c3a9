//! Tests of voided entries and [`crate::Engine::has_applied`].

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
