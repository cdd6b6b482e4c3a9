//! Tests of libsql's vector functions. The expected rows come from the npm package libsql 0.5.29.

use super::*;

#[test]
fn functions_match_libsql() {
    play(
        &mut Lab::with_database("shop"),
        "SELECT hex(vector('[1,2]')), hex(vector64('[1,2]')) => 0000803F00000040|000000000000F03F000000000000004002
         SELECT hex(vector16('[0.3,0.7,1e6,1e-6,-1e-9]')), hex(vectorb16('[0.3,0.7]')) => CD349A39007C1100008005|993E333F06
         SELECT hex(vector8('[1,2,4,5]')) => 0040BFFF8180803C0000803F000004
         SELECT hex(vector1bit('[1,-2,3]')), hex(vector1bit('[1,-2,3,0,1,1,1,1,1]')) => 050D03|F501001703
         SELECT vector_extract(vector32('[0.1,-2.5,1e10,1e-7,123456.789,-0]')) => [0.1,-2.5,1e+10,1e-07,123457,0]
         SELECT vector_extract(vector8('[1,2,4]')), vector_extract(vector1bit('[1,-2,3]')) => [1,2,4]|[1,-1,1]
         SELECT vector_extract(vector16('[0.1]')), vector_extract(vector('[]')), vector_extract('[ 1 , 2 ]') => [0.0999756]|[]|[1,2]
         SELECT vector_distance_cos('[1,2,3]','[4,5,7]'), vector_distance_l2('[1,2,3]','[4,5,7]') => 0.013986703008413315|5.830951690673828
         SELECT vector_distance_cos(vector64('[1,2,3]'), vector64('[4,5,7]')) => 0.013986703008413315
         SELECT vector_distance_cos('[0,0]','[1,1]'), vector_distance_cos('[0.1,0.2]','[0.1,0.2]') => Null|-7.450583261459087e-9
         SELECT vector_distance_cos(vector1bit('[1,2,-3]'), vector1bit('[-4,5,7]')) => 2.0
         SELECT vector_distance_cos('[1,2]', '[4,5,7]') !> must have the same
         SELECT vector(NULL) !> NULL
         SELECT vector('[1,a]') !> invalid float at position 1",
    );
}

#[test]
fn index_finds_nearest_rows_and_rejects_mismatched_vectors() {
    play(
        &mut Lab::with_database("shop"),
        "CREATE TABLE m(t, e F32_BLOB(2))
         CREATE TABLE n(libsql_vector_idx, e F32_BLOB(1)) && CREATE INDEX nx ON n(libsql_vector_idx || e DESC) !> write CREATE INDEX
         CREATE INDEX mx ON m(libsql_vector_idx(t)) !> column
         CREATE INDEX mx ON m(libsql_vector_idx(e, 'metric=x')) !> metric
         INSERT INTO m VALUES('a', vector('[2,0.1]')), ('b', vector('[0,1]')), ('n', NULL), ('c', vector('[10,9]'))
         CREATE INDEX mi ON m(libsql_vector_idx(e))
         CREATE INDEX ml ON m(libsql_vector_idx(e, 'metric=l2', 'compress_neighbors=float8')) WHERE t <> 'a'
         SELECT t FROM vector_top_k('mi', '[1,1]', 2) JOIN m ON m.rowid = id => c a
         SELECT * FROM vector_top_k('ml', vector('[1,1]'), 3.0) => 2 4
         INSERT INTO m VALUES('d', vector('[1,0,3]')) !> dimensions are different: 3 != 2
         INSERT OR FAIL INTO m(rowid, e) VALUES(9, vector('[1]')), (1, NULL) !> dimensions are different
         UPDATE m SET e = vector('[1]') WHERE t = 'b' !> dimensions are different
         ALTER TABLE m ALTER COLUMN e TO e F32_BLOB(3) !> dimensions are different
         ALTER TABLE m ALTER COLUMN e TO e BLOB !> needs a type
         SELECT * FROM vector_top_k('mi', '[1,1,1]', 3) !> dimensions are different
         DELETE FROM m WHERE rowid IN (SELECT id FROM vector_top_k('mi', '[1,1]', 1)) RETURNING t => c
         CREATE TABLE w(k TEXT PRIMARY KEY, e FLOAT32(2)) WITHOUT ROWID
         CREATE INDEX wi ON w(libsql_vector_idx(e))
         INSERT INTO w VALUES('k', vector('[1,2]'))
         SELECT * FROM vector_top_k('wi', '[1,1]', 3) => k
         PRAGMA integrity_check => ok",
    );
}
