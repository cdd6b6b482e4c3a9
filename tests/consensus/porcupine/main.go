// Command porcupine checks the histories that the fault tests record, using an independent linearizability checker
// (https://github.com/anishathalye/porcupine).
//
//	D3B_HISTORY_DIR=DIR cargo test --test faults
//	go run -C tests/consensus/porcupine . DIR
//
// DIR must be an absolute path. Each file in it holds the operations on one register.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"math"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

// operation mirrors RegisterOperation in tests/support/linearizability.rs. The value 0 means that the register is empty.
type operation struct {
	Action   string // "read", "write", "swap" or "delete"
	From     uint64 // the value that a swap expects
	Value    uint64 // the value that was read or written
	Done     bool   // whether a write, swap or delete took effect
	Called   int64  // nanoseconds on a clock shared by all clients
	Returned int64  // math.MaxInt64 if the client got no response
}

var register = porcupine.Model{
	Init: func() any { return uint64(0) },
	Step: func(state, input, _ any) (bool, any) {
		current := state.(uint64)
		op := input.(operation)
		var applies bool
		switch op.Action {
		case "read":
			return op.Value == current, current
		case "write":
			applies = true
		case "swap":
			applies = current == op.From
		case "delete":
			applies = current != 0
		default:
			panic("unknown action " + op.Action)
		}
		if applies {
			return op.Done, op.Value
		}
		return !op.Done, current
	},
}

func check(history []operation) porcupine.CheckResult {
	var operations []porcupine.Operation
	for _, op := range history {
		operations = append(operations, porcupine.Operation{Input: op, Call: op.Called, Return: op.Returned})
	}
	return porcupine.CheckOperationsTimeout(register, operations, 2*time.Minute)
}

// withStaleRead returns a mutant of the history in which a read sees an overwritten value. Written values are unique,
// so the mutant is not linearizable. It returns nil if the history does not have two consecutive acknowledged writes.
func withStaleRead(history []operation) []operation {
	var first *operation
	for _, op := range history {
		if op.Action != "write" || op.Returned == math.MaxInt64 {
			continue
		}
		if first == nil {
			first = &op
		} else if op.Called > first.Returned {
			read := operation{Action: "read", Value: first.Value, Called: op.Returned + 1, Returned: op.Returned + 2}
			return append(slices.Clone(history), read)
		}
	}
	return nil
}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 2 {
		log.Fatal("usage: porcupine DIR")
	}
	paths, err := filepath.Glob(filepath.Join(os.Args[1], "*.json"))
	if err != nil {
		log.Fatal(err)
	}
	operations, mutants := 0, 0
	for _, path := range paths {
		var history []operation
		data, err := os.ReadFile(path)
		if err == nil {
			err = json.Unmarshal(data, &history)
		}
		if err != nil {
			log.Fatalf("%s: %v", path, err)
		}
		if result := check(history); result != porcupine.Ok {
			log.Fatalf("FAILED %s: Porcupine reports %s", path, result)
		}
		operations += len(history)
		if mutant := withStaleRead(history); mutant != nil {
			if result := check(mutant); result != porcupine.Illegal {
				log.Fatalf("FAILED %s: Porcupine reports %s despite an injected stale read", path, result)
			}
			mutants++
		}
	}
	if mutants == 0 {
		log.Fatalf("FAILED: no usable history in %s", os.Args[1])
	}
	fmt.Printf("%d histories with %d operations are linearizable; %d mutants rejected\n", len(paths), operations, mutants)
}
