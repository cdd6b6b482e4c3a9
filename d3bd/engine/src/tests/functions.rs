//! Calls every SQL function with unusual arguments. It must return or fail, with the same result on two replicas.

use std::collections::BTreeMap;

use rusqlite::Connection;

use super::*;

/// The functions that have been reviewed. Each runs in roughly linear time, charges for its work
/// (`d3b_sqlite::functions`), or has arguments that SQLite bounds, and none overflows the stack. If a new SQLite
/// version adds functions, the test fails until they are reviewed too.
const KNOWN: &str = "-> ->> abs acos acosh asin asinh atan atan2 atanh avg base64 bm25 ceil ceiling changes char \
    coalesce concat concat_ws cos cosh count crypto_decode crypto_encode crypto_sha256 crypto_sha384 crypto_sha512 \
    cume_dist current_date current_time current_timestamp d3b_txid date datetime decode degrees dense_rank encode exp \
    first_value floor format fts3_tokenizer fts5 fts5_get_locale fts5_insttoken fts5_locale fts5_source_id \
    gen_random_uuid geopoly_area geopoly_bbox geopoly_blob geopoly_ccw geopoly_contains_point geopoly_debug \
    geopoly_group_bbox geopoly_json geopoly_overlap geopoly_regular geopoly_svg geopoly_within geopoly_xform glob \
    group_concat hex highlight if ifnull iif instr json json_array json_array_insert json_array_length \
    json_error_position json_extract json_group_array json_group_object json_insert json_object json_patch \
    json_pretty json_quote json_remove json_replace json_set json_type json_valid jsonb jsonb_array \
    jsonb_array_insert jsonb_extract jsonb_group_array jsonb_group_object jsonb_insert jsonb_object jsonb_patch \
    jsonb_remove jsonb_replace jsonb_set julianday lag last_insert_rowid last_value lead length libsql_vector_idx \
    like likelihood likely ln load_extension log log10 log2 lower ltrim match matchinfo max median min mod nth_value \
    ntile nullif octet_length offsets optimize percent_rank percentile percentile_25 percentile_75 percentile_90 \
    percentile_95 percentile_99 percentile_cont percentile_disc pi pow power printf quote radians random randomblob \
    rank regexp regexp_capture regexp_like regexp_replace regexp_substr regexpi replace round row_number rtreecheck \
    rtreedepth rtreenode rtrim sha256 sha384 sha512 sign sin sinh snippet soundex sqlite_compileoption_get \
    sqlite_compileoption_used sqlite_log sqlite_source_id sqlite_version sqrt stats_median stats_p25 stats_p75 \
    stats_p90 stats_p95 stats_p99 stats_perc stats_stddev stats_stddev_pop stats_stddev_samp stats_var stats_var_pop \
    stats_var_samp stddev stddev_pop stddev_samp strftime string_agg substr substring subtype sum tan tanh \
    text_casefold text_lower text_upper time timediff total total_changes trim trunc typeof unhex unicode unistr \
    unistr_quote unixepoch unlikely upper uuid uuid4 uuid7 uuid7_timestamp_ms uuid_blob uuid_str var_pop var_samp \
    variance vector vector16 vector1bit vector32 vector64 vector8 vector_distance_cos vector_distance_l2 \
    vector_extract vectorb16 zeroblob";

/// Unusual argument values, as SQL expressions.
const UNUSUAL: [&str; 16] = [
    "NULL",
    "-9223372036854775807 - 1",
    "9223372036854775807",
    "1e308",
    "''",
    "replace(hex(zeroblob(50)), '00', '%a')",
    "replace(hex(zeroblob(50)), '00', '*[^')",
    "hex(zeroblob(1000))",
    "zeroblob(1000)",
    "replace(hex(zeroblob(50)), '00', '[')",
    "replace(hex(zeroblob(50)), '00', '{\"a\":') || '1' || replace(hex(zeroblob(50)), '00', '}')",
    "replace(hex(zeroblob(50)), '00', '%!-100.100f%s%Y')",
    "CAST(x'61ff00c0fe80edbf' AS TEXT)",
    "'$[#-1].a[9223372036854775807]'",
    "x'cb1700000000ff0c'",
    "'%'",
];

/// Maximum number of calls per function. For variadic functions, the first calls have three arguments and the rest have
/// four.
const CALLS_MAX: usize = 64;
const CALLS_OF_THREE: usize = 40;

/// The functions that always fail here, because they need other arguments or are not allowed in writes.
const ALWAYS_FAILING: &str = "bm25 fts3_tokenizer fts5_get_locale fts5_locale fts5_source_id highlight likelihood \
    load_extension match matchinfo offsets optimize rtreecheck snippet sqlite_log";

/// Name, kind (`w` for a window function) and argument count (negative if variadic).
type Function = (String, String, i64);

fn functions() -> Vec<Function> {
    let connection = Connection::open_in_memory().unwrap();
    d3b_sqlite::functions::register(&connection).unwrap();
    let sql = "SELECT DISTINCT name, type, narg FROM pragma_function_list ORDER BY name, narg";
    let function = |row: &rusqlite::Row<'_>| Ok((row.get(0)?, row.get(1)?, row.get(2)?));
    connection.prepare(sql).unwrap().query_map([], function).unwrap().map(Result::unwrap).collect()
}

#[test]
fn every_function_was_reviewed() {
    let mut names: Vec<String> = functions().into_iter().map(|(name, ..)| name).collect();
    names.dedup();
    let known: Vec<&str> = KNOWN.split_whitespace().collect();
    assert_eq!(names, known, "review the time, memory and recursion depth of new functions");
}

/// Generates calls of a function with different arguments.
fn calls(function: &Function) -> Vec<String> {
    let (name, kind, count) = function;
    let all = UNUSUAL.len().pow(u32::try_from(*count).unwrap_or(3).min(3));
    let over = if kind == "w" { " OVER (ORDER BY i ROWS 1 PRECEDING)" } else { "" };
    let call = |number: usize| {
        let count = usize::try_from(*count).unwrap_or(3 + usize::from(number >= CALLS_OF_THREE));
        // The stride is coprime with the number of combinations, so no combination repeats.
        let mut rest = number * 1_237 % all;
        let mut value = || {
            let index = rest % UNUSUAL.len();
            rest /= UNUSUAL.len();
            format!("(SELECT v FROM h WHERE i = {index})")
        };
        let values: Vec<String> = (0..count).map(|_| value()).collect();
        format!("\"{name}\"({}){over}", values.join(", "))
    };
    (0..all.min(CALLS_MAX)).map(call).collect()
}

#[test]
fn every_function_terminates_on_unusual_arguments() {
    let mut lab = Lab::in_memory(Options::default());
    catalogue_result(&lab.one(create("shop")));
    let schema = ["CREATE TABLE h(i INTEGER PRIMARY KEY, v)", "CREATE TABLE n(i)", "INSERT INTO n VALUES(1), (2), (3)"];
    results(&lab.one(sql("shop", &schema)));
    results(&lab.one(sql("shop", &["CREATE TABLE found(call, kind, answer)"])));
    for (index, value) in UNUSUAL.iter().enumerate() {
        results(&lab.one(sql("shop", &[&format!("INSERT INTO h VALUES({index}, {value})")])));
    }
    let mut names = Vec::new();
    let is_alias = |name: &str| ["stats_", "crypto_", "percentile_9"].iter().any(|prefix| name.starts_with(prefix));
    for function in functions().into_iter().filter(|(name, ..)| !is_alias(name)) {
        for call in calls(&function) {
            let columns = "typeof(a), substr(quote(a), 1, 100)";
            let text = format!("INSERT INTO found SELECT '{}', {columns} FROM (SELECT {call} AS a FROM n)", function.0);
            lab.append(sql("shop", &[&text]));
            names.push(function.0.clone());
        }
    }
    let mut successes = BTreeMap::new();
    for (applied, name) in lab.catch_up(64).into_iter().zip(names) {
        *successes.entry(name).or_insert(0) += usize::from(applied.outcome.unwrap().is_ok());
    }
    let failing: Vec<&str> = successes.iter().filter(|(_, count)| **count == 0).map(|(name, _)| &**name).collect();
    assert_eq!(failing, ALWAYS_FAILING.split_whitespace().collect::<Vec<_>>());
    assert_eq!(lab.replica(1000).fingerprints(), lab.fingerprints());
}
