//! Writes without idempotency keys, which their replica may repeat.

use super::*;

/// How many rows the database has that say which requests were executed.
fn stored(lab: &mut Lab) -> i64 {
    let file = lab.file_names().into_iter().find(|name| !name.contains(&DatabaseId::catalogue().to_string())).unwrap();
    let connection = open_file(lab.databases().join(file));
    connection.query_row("SELECT count(*) FROM sqlite_d3b_requests", [], |row| row.get(0)).unwrap()
}

#[test]
fn a_repeated_write_without_a_key_is_executed_once() {
    let mut lab = shop();
    let before = stored(&mut lab);
    let insert = sql("shop", &["INSERT INTO t(x) VALUES(random())"]);
    let send = |lab: &mut Lab, number, oldest| {
        lab.append_numbered(number, oldest, insert.clone());
        lab.catch_up(1).pop().unwrap().outcome.is_some()
    };
    assert!(send(&mut lab, 1, 1) && send(&mut lab, 3, 1));
    assert!(!send(&mut lab, 1, 1), "the first answer counts");
    assert_eq!(stored(&mut lab), before, "nothing was left behind");
    lab.restart();
    lab.catch_up(100);
    assert!(!send(&mut lab, 3, 1), "the entries were taken in again");
    lab.engine().checkpoint().unwrap();
    lab.restart();
    assert!(!send(&mut lab, 3, 1), "the numbers were stored with the mark");
    assert!(send(&mut lab, 2, 1), "it was overtaken, but never executed");
    assert!(send(&mut lab, 5, 5) && !send(&mut lab, 4, 4), "nobody waits for write 4 any more");
    assert_eq!(count(&mut lab), Value::Integer(4));
}
