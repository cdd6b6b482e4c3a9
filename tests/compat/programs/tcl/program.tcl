package require sqlite3

set path [lindex $argv 0]
sqlite3 db $path

proc try_script {script} {
    puts [list [catch {uplevel 1 $script} result] $result [db errorcode] [db changes] [db last_insert_rowid]]
}

db eval {CREATE TABLE t(id INTEGER PRIMARY KEY, name TEXT UNIQUE CHECK (name != ''))}
# The second failure comes from a cached statement.
foreach name {a a a {} b} {
    try_script {db eval {INSERT INTO t(name) VALUES($name)}}
}
try_script {db onecolumn {SELECT missing FROM t}}
puts [db erroroffset]
try_script {db transaction {db eval {INSERT INTO t(name) VALUES('c'); INSERT INTO t(name) VALUES('a')}}}
db function shout {string toupper}
try_script {db eval {SELECT id, shout(name) AS name FROM t} row {puts "$row(id) $row(name)"}}
puts [expr {[lindex [db eval {PRAGMA database_list}] 2] eq [file normalize $path]}]

set copy $path.copy
try_script {db eval {VACUUM INTO $copy; INSERT OR REPLACE INTO t VALUES(2, 'b')}}
sqlite3 copy $copy
puts [copy eval {SELECT * FROM t}]
