// Command tpcc runs the transaction mix of TPC-C (https://www.tpc.org/tpcc/) on d3b or PostgreSQL, with the same statements.
//
//	tpcc [OPTION...] URL...
//
// The URLs name one empty database, and the clients are spread over them. It fills the database, runs the clients, verifies
// the result through every URL, and prints a report as JSON. There are no think times and no remote warehouses.
package main

import (
	"encoding/json"
	"flag"
	"log"
	"math/rand/v2"
	"os"
	"sync"
	"time"
)

var (
	clients  = flag.Int("clients", 16, "number of connections")
	begin    = flag.String("begin", "BEGIN", "statement that starts a transaction")
	warmUp   = flag.Duration("warm-up", time.Second, "time before the measurement")
	duration = flag.Duration("duration", 4*time.Second, "time of the measurement")
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// complete retries a transaction with the same input until it ends.
func complete(connection connection, warehouse int, run func(*transaction)) (retries int, isCommitted bool) {
	district := warehouse*districts + rand.IntN(districts)
	customer := district*customers + rand.IntN(customers)
	seed := rand.Uint64()
	for deadline := time.Now().Add(timeout); time.Now().Before(deadline); retries++ {
		must(connection.query(*begin))
		t := transaction{connection, rand.New(rand.NewPCG(seed, 0)), warehouse, district, customer, nil}
		run(&t)
		t.query("COMMIT")
		if t.err == errConflict || t.err == errCancelled {
			must(connection.query("ROLLBACK"))
		} else if t.err != nil {
			log.Fatal(t.err)
		}
		if t.err != errConflict {
			return retries, t.err == nil
		}
	}
	log.Fatalf("a transaction has starved for %v", timeout)
	return
}

type tally struct {
	sync.Mutex
	// Only transactions that end during the measurement are counted.
	transactions, retries int
	slowest               time.Duration
	// The committed rows by table, including those of the warm-up.
	rows map[string]int
}

func runClient(connection connection, warehouse int, from time.Time, total *tally) {
	until := from.Add(*duration)
	for started := time.Now(); started.Before(until); started = time.Now() {
		run, table := choose()
		retries, isCommitted := complete(connection, warehouse, run)
		ended := time.Now()
		total.Lock()
		if isCommitted && table != "" {
			total.rows[table]++
		}
		if ended.After(from) {
			total.slowest = max(total.slowest, ended.Sub(started))
			if ended.Before(until) {
				total.transactions++
				total.retries += retries
			}
		}
		total.Unlock()
	}
}

func verify(url string, rows map[string]int) {
	connection := connect(url)
	expect := func(sql string, expected int) {
		if found := must(connection.query(sql))[0]; found != expected {
			log.Fatalf("%s is inconsistent: %s is %d, not %d", url, sql, found, expected)
		}
	}
	for _, sql := range invariants {
		expect(sql, 0)
	}
	for table, count := range rows {
		expect("SELECT count(*) FROM "+table, count)
	}
}

func main() {
	flag.Parse()
	if flag.NArg() == 0 {
		log.Fatal("usage: tpcc [OPTION...] URL...")
	}
	loader := connect(flag.Arg(0))
	for _, sql := range schema() {
		must(loader.query(sql))
	}
	connections := make([]connection, *clients)
	for index := range connections {
		connections[index] = connect(flag.Arg(index % flag.NArg()))
		// This waits until the replica has the tables.
		must(connections[index].query("SELECT max(id) FROM stock"))
	}
	total := tally{rows: map[string]int{}}
	from := time.Now().Add(*warmUp)
	var group sync.WaitGroup
	for index, connection := range connections {
		group.Go(func() { runClient(connection, index%warehouses, from, &total) })
	}
	group.Wait()
	for _, url := range flag.Args() {
		verify(url, total.rows)
	}
	must(os.Stdout.Write(must(json.Marshal(object{
		"per_second":       float64(total.transactions) / duration.Seconds(),
		"conflict_percent": 100 * float64(total.retries) / float64(max(1, total.transactions+total.retries)),
		"slowest_ms":       total.slowest.Milliseconds(),
	}))))
}
