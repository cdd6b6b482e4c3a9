package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
)

// The tables are smaller than the specification's, and have a single-column key where it has several.
const (
	warehouses = 4
	districts  = 10  // per warehouse
	customers  = 300 // per district
	items      = 10_000
)

func fill(table string, count int, columns string) string {
	const series = "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i + 1 < %d) INSERT INTO %s SELECT %s FROM n"
	return fmt.Sprintf(series, count, table, columns)
}

func schema() []string {
	return []string{
		"CREATE TABLE warehouse(id INTEGER PRIMARY KEY, tax INT, ytd BIGINT)",
		"CREATE TABLE district(id INTEGER PRIMARY KEY, warehouse INT, ytd BIGINT, next_order INT)",
		"CREATE TABLE customer(id INTEGER PRIMARY KEY, discount INT, balance BIGINT, data TEXT)",
		"CREATE TABLE item(id INTEGER PRIMARY KEY, price INT)",
		"CREATE TABLE stock(id INTEGER PRIMARY KEY, quantity INT, ytd INT, data TEXT)",
		"CREATE TABLE history(customer INT, amount INT)",
		"CREATE TABLE orders(district INT, id INT, customer INT, lines INT, carrier INT, PRIMARY KEY(district, id))",
		"CREATE INDEX by_customer ON orders(customer, id)",
		"CREATE TABLE new_order(district INT, id INT, PRIMARY KEY(district, id))",
		"CREATE TABLE order_line(district INT, order_id INT, line INT, stock INT, quantity INT, amount INT, PRIMARY KEY(district, order_id, line))",
		fill("warehouse", warehouses, "i, 7, 0"),
		fill("district", warehouses*districts, fmt.Sprintf("i, i / %d, 0, 1", districts)),
		fill("customer", warehouses*districts*customers, fmt.Sprintf("i, i %% 50, 0, '%s'", strings.Repeat("c", 400))),
		fill("item", items, "i, 100 + i % 9900"),
		fill("stock", warehouses*items, fmt.Sprintf("i, 10 + i %% 90, 0, '%s'", strings.Repeat("s", 250))),
		// Statistics of the empty tables would favor scans.
		"ANALYZE customer", "ANALYZE item", "ANALYZE stock",
	}
}

// Each of these is 0 in a consistent database. See clause 3.3.2.
var invariants = []string{
	"SELECT count(*) FROM warehouse w WHERE ytd <> (SELECT sum(ytd) FROM district d WHERE d.warehouse = w.id)",
	"SELECT count(*) FROM district d WHERE next_order - 1 <> (SELECT count(*) FROM orders o WHERE o.district = d.id)",
	"SELECT (SELECT sum(lines) FROM orders) - (SELECT count(*) FROM order_line)",
	"SELECT (SELECT sum(ytd) FROM stock) - (SELECT sum(quantity) FROM order_line)",
	"SELECT (SELECT sum(ytd) FROM warehouse) - (SELECT sum(amount) FROM history)",
	"SELECT (SELECT count(*) FROM new_order) - (SELECT count(*) FROM orders WHERE carrier IS NULL)",
}

// errCancelled ends the 1 % of new orders that must roll back.
var errCancelled = errors.New("cancelled")

// A transaction is one attempt. After the first error, its statements do nothing.
type transaction struct {
	connection                    connection
	random                        *rand.Rand
	warehouse, district, customer int
	err                           error
}

func (t *transaction) query(sql string, args ...int) (column []int) {
	if t.err == nil {
		column, t.err = t.connection.query(sql, args...)
	}
	return column
}

func (t *transaction) value(sql string, args ...int) int {
	return append(t.query(sql, args...), 0)[0]
}

func newOrder(t *transaction) {
	t.query("SELECT tax FROM warehouse WHERE id = $1", t.warehouse)
	t.query("SELECT discount FROM customer WHERE id = $1", t.customer)
	order := t.value("UPDATE district SET next_order = next_order + 1 WHERE id = $1 RETURNING next_order - 1", t.district)
	ordered := make([]int, 5+t.random.IntN(11))
	for line := range ordered {
		ordered[line] = t.random.IntN(items)
	}
	// A common order prevents deadlocks.
	slices.Sort(ordered)
	t.query("INSERT INTO orders VALUES($1, $2, $3, $4, NULL)", t.district, order, t.customer, len(ordered))
	t.query("INSERT INTO new_order VALUES($1, $2)", t.district, order)
	for line, item := range ordered {
		stock, quantity := t.warehouse*items+item, 1+t.random.IntN(10)
		price := t.value("SELECT price FROM item WHERE id = $1", item)
		t.query("UPDATE stock SET quantity = quantity - $1 + CASE WHEN quantity < 20 THEN 91 ELSE 0 END, ytd = ytd + $1 WHERE id = $2 RETURNING quantity", quantity, stock)
		t.query("INSERT INTO order_line VALUES($1, $2, $3, $4, $5, $6)", t.district, order, line, stock, quantity, quantity*price)
	}
	if t.err == nil && t.random.IntN(100) == 0 {
		t.err = errCancelled
	}
}

func payment(t *transaction) {
	amount := 100 + t.random.IntN(500_000)
	t.query("UPDATE warehouse SET ytd = ytd + $1 WHERE id = $2", amount, t.warehouse)
	t.query("UPDATE district SET ytd = ytd + $1 WHERE id = $2", amount, t.district)
	t.query("UPDATE customer SET balance = balance - $1 WHERE id = $2 RETURNING balance", amount, t.customer)
	t.query("INSERT INTO history VALUES($1, $2)", t.customer, amount)
}

func orderStatus(t *transaction) {
	t.query("SELECT balance FROM customer WHERE id = $1", t.customer)
	for _, order := range t.query("SELECT id FROM orders WHERE customer = $1 ORDER BY id DESC LIMIT 1", t.customer) {
		t.query("SELECT amount FROM order_line WHERE district = $1 AND order_id = $2", t.district, order)
	}
}

func delivery(t *transaction) {
	const oldest = "DELETE FROM new_order WHERE district = $1 AND id = (SELECT min(id) FROM new_order WHERE district = $1) RETURNING id"
	for district := t.warehouse * districts; district < (t.warehouse+1)*districts; district++ {
		for _, order := range t.query(oldest, district) {
			customer := t.value("UPDATE orders SET carrier = 1 WHERE district = $1 AND id = $2 RETURNING customer", district, order)
			t.query("UPDATE customer SET balance = balance + (SELECT sum(amount) FROM order_line WHERE district = $1 AND order_id = $2) WHERE id = $3", district, order, customer)
		}
	}
}

func stockLevel(t *transaction) {
	next := t.value("SELECT next_order FROM district WHERE id = $1", t.district)
	t.query("SELECT count(DISTINCT s.id) FROM order_line l JOIN stock s ON s.id = l.stock WHERE district = $1 AND order_id >= $2 AND s.quantity < 15", t.district, next-20)
}

// choose draws a transaction from the mix of clause 5.2.3, and returns the table to which it adds one row, if any.
func choose() (run func(*transaction), table string) {
	switch percent := rand.IntN(100); {
	case percent < 45:
		return newOrder, "orders"
	case percent < 88:
		return payment, "history"
	case percent < 92:
		return orderStatus, ""
	case percent < 96:
		return delivery, ""
	default:
		return stockLevel, ""
	}
}
