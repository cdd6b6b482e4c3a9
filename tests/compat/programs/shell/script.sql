CREATE TABLE notes(id INTEGER PRIMARY KEY AUTOINCREMENT, body TEXT UNIQUE, data BLOB, score REAL);
CREATE INDEX notes_by_score ON notes(score);
CREATE VIEW best AS SELECT body FROM notes WHERE score > 1;
INSERT INTO notes(body, data, score) VALUES('café', x'00ff', 1.5), ('it''s', NULL, 0.25);
SELECT last_insert_rowid(), changes();
BEGIN;
DELETE FROM notes;
ROLLBACK;
.import --csv people.csv people
.tables
.indexes
.schema
.mode box
SELECT * FROM people, best;
.mode quote
SELECT * FROM notes;
.dump
.backup copy.db
