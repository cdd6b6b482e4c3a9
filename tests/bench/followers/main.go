// Measures a local replica's resource usage and notification latency with many subscribers to one shape:
//
//	go run -C tests/bench/followers . -address 127.0.0.1:8055 -pid PID -followers 10000 -events
//
// It creates the database "followers", and prints a JSON object. One subscriber in 100 reports its latency. The script
// "run" starts a cluster, and compares several numbers of subscribers.
package main

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"regexp"
	"sort"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"
	"unsafe"
)

var (
	address   = flag.String("address", "127.0.0.1:8055", "the replica")
	pid       = flag.Int("pid", 0, "its process")
	followers = flag.Int("followers", 1, "how many follow")
	events    = flag.Bool("events", false, "server-sent events instead of long polls")
	rate      = flag.Int("rate", 100, "writes a second")
	seconds   = flag.Int("seconds", 5, "for how long")
	rowKey    = regexp.MustCompile(`"key":"(\d+)"`)
)

const database = "/v1/db/followers"

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func send(method, path, body string) http.Header {
	request := must(http.NewRequest(method, "http://"+*address+database+path, strings.NewReader(body)))
	answer := must(http.DefaultClient.Do(request))
	if text := must(io.ReadAll(answer.Body)); answer.StatusCode >= 300 && method != "DELETE" {
		log.Fatalf("%s: %s", path, text)
	}
	return answer.Header
}

// The replica's total CPU time, including that of threads that have exited.
func processorTime() time.Duration {
	// The clock ID that clock_getcpuclockid(3) returns on Linux.
	clock := ^*pid<<3 | 2
	var now syscall.Timespec
	if _, _, errno := syscall.Syscall(syscall.SYS_CLOCK_GETTIME, uintptr(clock), uintptr(unsafe.Pointer(&now)), 0); errno != 0 {
		log.Fatalf("cannot read the CPU time of process %d: %v", *pid, errno)
	}
	return time.Duration(now.Nano())
}

// Subscribes until the last row arrives, passing on each response chunk. One client address gets only half of the
// connections.
func follow(number int, start http.Header, connected func(), take func(piece []byte)) {
	dialer := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.IPv4(127, 0, 1, byte(1+number%200))}}
	connection := must(dialer.Dial("tcp", *address))
	reader, offset := bufio.NewReaderSize(connection, 32<<10), start.Get("electric-offset")
	piece, last := make([]byte, 32<<10), fmt.Sprintf(`"key":"%d"`, *rate**seconds)
	connected()
	for rest, isDone := 0, false; !isDone; {
		fmt.Fprintf(connection, "GET %s/shape?table=t&where=id&live=true&live_sse=%t&offset=%s&handle=%s HTTP/1.1\r\nhost: %s\r\n\r\n",
			database, *events, offset, start.Get("electric-handle"), *address)
		answer := must(http.ReadResponse(reader, nil))
		if offset = answer.Header.Get("electric-offset"); answer.StatusCode != 200 {
			log.Fatalf("%s", must(io.ReadAll(answer.Body)))
		}
		for err := error(nil); err == nil && !isDone; {
			var count int
			count, err = answer.Body.Read(piece[rest:])
			text := piece[:rest+count]
			take(text)
			isDone = strings.Contains(string(text), last)
			// A key may be split across chunks.
			rest = copy(piece, text[max(len(text)-16, 0):])
		}
	}
}

func main() {
	flag.Parse()
	send("DELETE", "", "")
	send("PUT", "/file", "")
	send("POST", "/query", `{"sql":"CREATE TABLE t(id INTEGER PRIMARY KEY, text)"}`)
	start, writes := send("GET", "/shape?table=t&where=id&offset=-1", ""), *rate**seconds

	var connected, done sync.WaitGroup
	seen := make([][]time.Time, (*followers+99)/100)
	ended := make([]time.Time, *followers)
	for number := 0; number < *followers; number++ {
		take := func([]byte) {}
		if number%100 == 0 {
			times := make([]time.Time, writes+1)
			seen[number/100], take = times, func(piece []byte) {
				for _, key := range rowKey.FindAllSubmatch(piece, -1) {
					if row := must(strconv.Atoi(string(key[1]))); times[row].IsZero() {
						times[row] = time.Now()
					}
				}
			}
		}
		connected.Add(1)
		done.Add(1)
		go func(number int) {
			follow(number, start, connected.Done, take)
			ended[number] = time.Now()
			done.Done()
		}(number)
		connected.Wait()
	}
	time.Sleep(2 * time.Second)

	acknowledged, began, before := make([]time.Time, writes+1), time.Now(), processorTime()
	for row := 1; row <= writes; row++ {
		time.Sleep(time.Until(began.Add(time.Second * time.Duration(row) / time.Duration(*rate))))
		send("POST", "/query", fmt.Sprintf(`{"sql":"INSERT INTO t VALUES(?, 'a text of some length')","args":[%d]}`, row))
		acknowledged[row] = time.Now()
	}
	time.AfterFunc(time.Minute, func() { log.Fatal("some subscribers did not receive the last row") })
	done.Wait()
	used := processorTime() - before

	var delays []time.Duration
	for _, times := range seen {
		for row := 1; row <= writes; row++ {
			if times[row].IsZero() {
				log.Fatalf("a subscriber missed row %d", row)
			}
			delays = append(delays, times[row].Sub(acknowledged[row]))
		}
	}
	sort.Slice(delays, func(one, other int) bool { return delays[one] < delays[other] })
	sort.Slice(ended, func(one, other int) bool { return ended[one].After(ended[other]) })
	json.NewEncoder(os.Stdout).Encode(map[string]float64{
		"writing_seconds":      acknowledged[writes].Sub(began).Seconds(),
		"cpu_seconds":          used.Seconds(),
		"median_delay_seconds": delays[len(delays)/2].Seconds(),
		"max_delay_seconds":    max(delays[len(delays)-1], ended[0].Sub(acknowledged[writes])).Seconds(),
	})
}
