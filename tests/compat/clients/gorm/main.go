// GORM on the libsql Go client: go run . URL
package main

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	_ "github.com/tursodatabase/libsql-client-go/libsql"
	"gorm.io/driver/sqlite"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"
)

type Author struct {
	ID        uint
	Name      string `gorm:"uniqueIndex"`
	Picture   []byte
	CreatedAt time.Time
	Books     []Book `gorm:"constraint:OnDelete:CASCADE"`
}

type Book struct {
	ID       uint
	Price    float64
	AuthorID uint
}

// The next version of Book. GORM rebuilds the table to add the check.
type CheckedBook struct {
	Book
	Pages int `gorm:"default:1;check:pages > 0"`
}

func (CheckedBook) TableName() string { return "books" }

func must(err error) {
	if err != nil {
		panic(err)
	}
}

func fails(err error, text string) {
	if err == nil || !strings.Contains(err.Error(), text) {
		panic(fmt.Sprintf("expected the error %q, found %v", text, err))
	}
}

func equal(found, expected any) {
	if fmt.Sprint(found) != fmt.Sprint(expected) {
		panic(fmt.Sprintf("expected %v, found %v", expected, found))
	}
}

func main() {
	db, err := gorm.Open(sqlite.New(sqlite.Config{DriverName: "libsql", DSN: os.Args[1]}))
	must(err)
	must(db.AutoMigrate(&Author{}, &Book{}))
	ann := Author{Name: "Ann", Picture: []byte{0, 255}, Books: []Book{{Price: 1.0 / 3}, {Price: 2}}}
	must(db.Create(&ann).Error)
	must(db.AutoMigrate(&Author{}, &Book{}))
	must(db.AutoMigrate(&CheckedBook{}))

	var read Author
	must(db.Preload("Books").First(&read, "name = ?", "Ann").Error)
	equal([]any{read.Books, read.Picture, read.CreatedAt.Unix()}, []any{ann.Books, ann.Picture, ann.CreatedAt.Unix()})
	indexes, err := db.Migrator().GetIndexes(&Author{})
	must(err)
	equal(indexes[0].Columns(), "[name]")

	fails(db.Create(&Author{Name: "Ann"}).Error, "UNIQUE constraint failed")
	fails(db.Create(&Book{AuthorID: 99}).Error, "FOREIGN KEY constraint failed")
	fails(db.Create(&CheckedBook{Book{AuthorID: ann.ID}, -1}).Error, "CHECK constraint failed")
	must(db.Clauses(clause.OnConflict{DoNothing: true}).Create(&Author{Name: "Ann"}).Error)

	undone := func(tx *gorm.DB) error {
		must(tx.Create(&Author{Name: "rolled back"}).Error)
		return errors.New("undo")
	}
	fails(db.Transaction(undone), "undo")
	must(db.Transaction(func(tx *gorm.DB) error {
		fails(tx.Transaction(undone), "undo")
		return tx.Create(&Author{Name: "Bob"}).Error
	}))
	var names []string
	must(db.Model(&Author{}).Order("id").Pluck("name", &names).Error)
	equal(names, "[Ann Bob]")

	// GORM disables foreign keys and rebuilds the parent table, and the books must survive. This requires Connection: the
	// Go client closes its stream whenever a connection returns to the pool, which resets the PRAGMA.
	must(db.Connection(func(db *gorm.DB) error {
		return db.Session(&gorm.Session{}).Migrator().AlterColumn(&Author{}, "Name")
	}))
	var books int64
	must(db.Model(&Book{}).Count(&books).Error)
	equal(books, 2)
	equal(db.Delete(&ann).RowsAffected, 1)
	must(db.Model(&Book{}).Count(&books).Error)
	equal(books, 0)
	must(db.Migrator().DropTable(&Author{}, &Book{}))
	tables, err := db.Migrator().GetTables()
	must(err)
	equal(tables, "[sqlite_sequence]")
}
