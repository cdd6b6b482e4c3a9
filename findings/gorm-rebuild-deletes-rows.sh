#!/bin/sh
# GORM 1.31.2 with its SQLite driver 1.6.0. Requires Go and a C compiler.
#
# DropColumn rebuilds the table without its indexes. If the application enables foreign keys, DROP TABLE also triggers
# ON DELETE CASCADE. Unlike in libsql-go-forgets-pragmas.sh, the database is a local file.
#
# Observed:
#   before: 1 posts, 1 unique indexes
#   after: 0 posts, 0 unique indexes
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat >main.go <<'GO'
package main

import (
	"fmt"

	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
)

type User struct {
	ID    uint
	Name  string `gorm:"uniqueIndex"`
	Note  string
	Posts []Post `gorm:"constraint:OnDelete:CASCADE"`
}

type Post struct{ ID, UserID uint }

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	db, err := gorm.Open(sqlite.Open("shop.db?_foreign_keys=on"))
	must(err)
	counts := func(when string) (result struct{ Posts, Indexes int }) {
		must(db.Raw("SELECT (SELECT count(*) FROM posts) AS posts, count(*) AS indexes FROM pragma_index_list('users')").Scan(&result).Error)
		fmt.Printf("%s: %d posts, %d unique indexes\n", when, result.Posts, result.Indexes)
		return
	}
	must(db.AutoMigrate(&User{}, &Post{}))
	must(db.Create(&User{Name: "Ann", Posts: []Post{{}}}).Error)
	before := counts("before")
	must(db.Migrator().DropColumn(&User{}, "Note"))
	if fmt.Sprint(before, counts("after")) != "{1 1} {0 0}" {
		panic("the behaviour has changed")
	}
}
GO
go mod init finding
go get gorm.io/gorm@v1.31.2 gorm.io/driver/sqlite@v1.6.0
go run .
