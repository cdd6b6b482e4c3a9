#!/bin/sh
# libsql-client-go of 2026-05-28, over HTTP. Requires Go.
#
# A PRAGMA does not apply to the next statement, even with SetMaxOpenConns(1), because the client closes its stream
# whenever database/sql takes the connection from the pool. GORM sends `PRAGMA foreign_keys = OFF` this way before
# rebuilding a table. If the server enables foreign keys by default, DROP TABLE then silently deletes child rows. The
# fake server below only numbers the streams.
#
# Observed:
#   a pool of one connection: the PRAGMA runs on stream 1, and DROP TABLE on stream 2
#   db.Conn: both run on stream 3
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat >main.go <<'GO'
package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"

	_ "github.com/tursodatabase/libsql-client-go/libsql"
)

func main() {
	streams, seen := 0, ""
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var body struct {
			Baton    string
			Requests []struct{ Stmt struct{ Sql string } }
		}
		json.NewDecoder(r.Body).Decode(&body)
		if body.Baton == "" {
			streams++
			body.Baton = fmt.Sprint(streams)
		}
		if text := body.Requests[0].Stmt.Sql; text != "" {
			fmt.Printf("stream %s: %s\n", body.Baton, text)
			seen += body.Baton
		}
		fmt.Fprintf(w, `{"baton":%q,"results":[{"type":"ok","response":{"type":"execute","result":{"cols":[],"rows":[]}}}]}`, body.Baton)
	}))
	must := func(_ sql.Result, err error) {
		if err != nil {
			panic(err)
		}
	}
	db, _ := sql.Open("libsql", server.URL)
	db.SetMaxOpenConns(1)
	must(db.Exec("PRAGMA foreign_keys = OFF"))
	must(db.Exec("DROP TABLE parent"))
	held, _ := db.Conn(context.Background())
	must(held.ExecContext(context.Background(), "PRAGMA foreign_keys = OFF"))
	must(held.ExecContext(context.Background(), "DROP TABLE parent"))
	if seen != "1233" {
		panic("the behaviour has changed")
	}
}
GO
go mod init finding
go get github.com/tursodatabase/libsql-client-go/libsql@v0.0.0-20260528064733-9d5d30a29a60
CGO_ENABLED=0 go run .
