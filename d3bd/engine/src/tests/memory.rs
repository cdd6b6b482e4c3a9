//! Memory is charged before it is allocated, including names and per-value overhead.

use d3b::Client;
use d3b::script::ScriptText;
use d3b::shape::{Shape, ShapeOffset, Subset};

use super::*;
use crate::Changes;
use crate::d3b_shapes::{ShapePage, ShapeReader};

/// A database with the change feed on, and a table `t` with these columns besides `id`.
fn lab_with(columns: &str) -> Lab {
    let mut lab = Lab::in_memory(Options::default());
    lab.one(create("shop"));
    results(&lab.one(sql("shop", &[&format!("CREATE TABLE t(id INTEGER PRIMARY KEY, {columns})")])));
    lab.one(DatabaseOperation::KeepChanges { keep: true }.on(name("shop")));
    lab
}

/// Inserts rows of default values, and returns the slot.
fn insert(lab: &mut Lab, rows: u32) -> Slot {
    let text = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {rows}) INSERT INTO t(id) SELECT NULL FROM n"
    );
    let applied = lab.one(sql("shop", &[&text]));
    results(&applied);
    applied.slot
}

fn changes_at(lab: &mut Lab, slot: Slot) -> Changes {
    lab.engine().readers().feeds.page(&name("shop"), slot, 1, &soon()).unwrap().entries.remove(0).changes
}

fn empty_columns() -> String {
    (0..60).map(|at| format!("c{at} DEFAULT ''")).collect::<Vec<_>>().join(", ")
}

fn read_shape(lab: &mut Lab, shape: &Shape, offset: &ShapeOffset, token: &CancelToken) -> Result<ShapePage, Rejection> {
    let reader = ShapeReader { readers: &lab.engine().readers(), db: &name("shop"), token };
    reader.read(&reader.plan(shape)?, offset, 1 << 20)
}

fn whole_table() -> Shape {
    Shape { table: "t".to_owned(), ..Shape::default() }
}

#[test]
fn empty_values_count_for_the_change_feed() {
    let mut lab = lab_with(&empty_columns());
    let few = insert(&mut lab, 100);
    let many = insert(&mut lab, 200);
    assert_eq!(changes_at(&mut lab, few).rows.len(), 100);
    assert_eq!(
        changes_at(&mut lab, many),
        Changes { left_out: true, incomplete: vec!["t".to_owned()], ..Changes::default() }
    );
}

#[test]
fn column_names_count_for_the_change_feed() {
    let mut lab = lab_with(&"c".repeat(1_000));
    // The names are stored again after each rollback.
    let text = ScriptText::Inline("BEGIN; ROLLBACK; INSERT INTO t DEFAULT VALUES;\n".repeat(100).into());
    let applied = lab.one(DatabaseOperation::Script(text).on(name("shop")));
    assert_eq!(results(&applied)[0].rows_affected, 100);
    assert_eq!(
        changes_at(&mut lab, applied.slot),
        Changes { left_out: true, incomplete: vec!["t".to_owned()], ..Changes::default() }
    );
}

#[test]
fn long_column_names_count_in_every_row() {
    let mut lab = lab_with(&"c".repeat(10_000));
    let slot = insert(&mut lab, 500);
    check_code(&lab.one(sql("shop", &["DELETE FROM t RETURNING *"])), Code::TooLarge);
    let batch = lab.engine().readers().queries.batch(&name("shop"), &[statement("SELECT * FROM t", vec![])], &soon());
    assert_eq!(batch.unwrap_err().code, Code::TooLarge);

    let part = read_shape(&mut lab, &whole_table(), &ShapeOffset::Start, &soon()).unwrap();
    assert!(part.changes.len() < 110, "{} rows in a part of 1 MiB", part.changes.len());
    let changes = read_shape(&mut lab, &whole_table(), &ShapeOffset::Following(slot.previous()), &soon());
    assert_eq!(changes.unwrap_err().code, Code::SlotCompacted);
}

#[test]
fn charges_invalid_utf8_at_converted_size() {
    let select = "SELECT replace(hex(zeroblob(250000)), '0', CAST(x'ff' AS TEXT))";
    check_code(&shop().one(sql("shop", &[select])), Code::TooLarge);
}

#[test]
fn truncates_long_error_messages() {
    let rejection = rejected(&shop().one(sql("shop", &["SELECT json_extract('{}', hex(zeroblob(20000)))"])));
    assert!(rejection.detail.len() < 17 << 10, "{} bytes", rejection.detail.len());
}

#[test]
fn charges_concurrent_reads_to_their_client() {
    let mut lab = lab_with(&empty_columns());
    let slot = insert(&mut lab, 100);
    let subset = Shape { subset: Some(Subset::default()), ..whole_table() };
    // Must not share a bucket with the client that all other tests use.
    let mut tokens = (0..=u8::MAX)
        .map(|last| soon().charged_to(crate::reader::CpuAccount::new(Client::Address([10, 0, 0, last].into()))));
    let token =
        tokens.find(|token| format!("{:?}", token.reservation()) != format!("{:?}", soon().reservation())).unwrap();
    // This only increments a counter. It leaves the client 16 MiB, and each page takes about 200 KiB.
    let mut earlier_reads = token.reservation();
    earlier_reads.grow(240 << 20).unwrap();

    let mut pages = Vec::new();
    let error = loop {
        match read_shape(&mut lab, &subset, &ShapeOffset::Start, &token) {
            Ok(page) => pages.push(page.memory),
            Err(error) => break error,
        }
        assert!(pages.len() < 100, "the pages are not charged");
    };
    assert_eq!(error.code, Code::Overloaded);
    read_shape(&mut lab, &subset, &ShapeOffset::Start, &soon()).expect("other clients are served");

    drop(pages);
    let readers = lab.engine().readers();
    let mut feed = (0..100).map(|_| readers.feeds.page(&name("shop"), slot, 1, &token)).collect::<Vec<_>>();
    assert!(feed[0].is_ok(), "dropped pages free their memory");
    assert_eq!(feed.pop().unwrap().unwrap_err().code, Code::Overloaded);
}
