//! Tests of keyless writes, which their replica may retry.

use super::*;

/// Number of rows in the database's idempotency key table.
fn stored(lab: &mut Lab) -> i64 {
    let file = lab.file_names().into_iter().find(|name| !name.contains(&DatabaseId::catalogue().to_string())).unwrap();
    let connection = open_file(lab.databases().join(file));
    connection.query_row("SELECT count(*) FROM sqlite_d3b_requests", [], |row| row.get(0)).unwrap()
}

#[test]
fn retried_keyless_write_is_executed_once() {
    let mut lab = shop();
    let before = stored(&mut lab);
    let insert = sql("shop", &["INSERT INTO t(x) VALUES(random())"]);
    let send = |lab: &mut Lab, number, oldest| {
        lab.append_numbered(number, oldest, insert.clone());
        lab.catch_up(1).pop().unwrap().outcome.is_some()
    };
    assert!(send(&mut lab, 1, 1) && send(&mut lab, 3, 1));
    assert!(!send(&mut lab, 1, 1), "the duplicate is skipped");
    assert_eq!(stored(&mut lab), before, "no rows were stored");
    lab.restart();
    lab.catch_up(100);
    assert!(!send(&mut lab, 3, 1), "the entries were reprocessed");
    lab.engine().checkpoint().unwrap();
    lab.restart();
    assert!(!send(&mut lab, 3, 1), "the serials were stored with the durable mark");
    assert!(send(&mut lab, 2, 1), "write 2 arrived late, but was never executed");
    assert!(send(&mut lab, 5, 5) && !send(&mut lab, 4, 4), "the sender has stopped waiting for write 4");
    assert_eq!(count(&mut lab), Value::Integer(4));
}
