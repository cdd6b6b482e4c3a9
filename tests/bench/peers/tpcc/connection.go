package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
)

const timeout = time.Minute

// errConflict means that the transaction must be rolled back and retried.
var errConflict = errors.New("serialization failure")

// A connection runs one statement per round trip. A result has at most one column, of integers.
type connection interface {
	query(sql string, args ...int) ([]int, error)
}

func connect(url string) connection {
	if strings.HasPrefix(url, "http") {
		return &hrana{url: url + "/v3/pipeline", client: http.Client{Transport: &http.Transport{}, Timeout: timeout}}
	}
	return postgres{must(pgx.Connect(context.Background(), fmt.Sprintf("%s?statement_timeout=%d", url, timeout.Milliseconds())))}
}

// postgres uses prepared statements.
type postgres struct{ *pgx.Conn }

func (p postgres) query(sql string, args ...int) ([]int, error) {
	values := make([]any, len(args))
	for index, arg := range args {
		values[index] = arg
	}
	// CollectRows also returns the error of Query.
	rows, _ := p.Query(context.Background(), sql, values...)
	column, err := pgx.CollectRows(rows, pgx.RowTo[int])
	if failure, ok := errors.AsType[*pgconn.PgError](err); ok && strings.HasPrefix(failure.Code, "40") {
		return nil, errConflict
	}
	return column, err
}

type hrana struct {
	url    string
	client http.Client
	baton  *string
}

type object = map[string]any

func (h *hrana) query(sql string, args ...int) ([]int, error) {
	values := make([]object, len(args))
	for index, arg := range args {
		values[index] = object{"type": "integer", "value": strconv.Itoa(arg)}
	}
	execute := object{"type": "execute", "stmt": object{"sql": strings.ReplaceAll(sql, "$", "?"), "args": values}}
	request := must(json.Marshal(object{"baton": h.baton, "requests": []object{execute}}))
	response := must(h.client.Post(h.url, "application/json", bytes.NewReader(request)))
	defer response.Body.Close()
	body := must(io.ReadAll(response.Body))
	var reply struct {
		Baton   *string
		Results [1]struct {
			Type     string
			Error    struct{ Code string }
			Response struct {
				Result struct{ Rows [][1]struct{ Value string } }
			}
		}
	}
	err := json.Unmarshal(body, &reply)
	h.baton = reply.Baton
	result := reply.Results[0]
	if result.Error.Code == "SQLITE_BUSY" {
		return nil, errConflict
	}
	if err != nil || result.Type != "ok" {
		return nil, fmt.Errorf("%s: %s", sql, body)
	}
	var column []int
	for _, row := range result.Response.Result.Rows {
		column = append(column, must(strconv.Atoi(row[0].Value)))
	}
	return column, nil
}
