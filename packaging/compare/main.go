// Command compare is the HTTP server that `make compare` runs in front of the systems that Forebay
// is benchmarked against. It responds with 202 once the backend reports that the message is
// durable.
//
//	compare LISTEN  file FILE | redis ADDRESS | nats URL[,URL…] | rabbitmq URL[,URL…] | copy URL
//	compare dump    file FILE | …
//	compare deliver redis ADDRESS | nats URL
//
// The first form serves HTTP at the address LISTEN. The second form prints the client_ref of every
// stored message. The third form posts each stored message to its URL and then acknowledges it.
package main

import (
	"bufio"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"
)

// storeFunc stores a message and returns once the message is durable, which means that it would
// survive a power failure.
type storeFunc func(ctx context.Context, id string, m *submission) error

// submission is the subset of Forebay's request body that the benchmark sends.
type submission struct {
	Channel   string `json:"channel"`
	To        string `json:"to"`
	Body      string `json:"body"`
	Priority  string `json:"priority"`
	ClientRef string `json:"client_ref"`
}

// backends maps a backend name to the function that opens the backend at a path, address or URL.
var backends = map[string]func(string) (storeFunc, error){
	"file": openFile, "redis": openRedis, "nats": openNATS, "rabbitmq": openRabbitMQ, "copy": openPostgres,
}

func main() {
	if len(os.Args) != 4 || backends[os.Args[2]] == nil {
		log.Fatal("usage: compare LISTEN|dump|deliver file|redis|nats|rabbitmq|copy TARGET")
	}
	log.Fatalf("compare: %s: %v", os.Args[2], run(os.Args[1], os.Args[2], os.Args[3]))
}

// run executes one form of the command. mode is "dump", "deliver" or the address to listen on.
func run(mode, backend, target string) error {
	if dump := dumpFuncs[backend]; mode == "dump" && dump != nil {
		out := bufio.NewWriter(os.Stdout)
		if err := errors.Join(dump(target, out), out.Flush()); err != nil {
			return err
		}
		os.Exit(0)
	}
	if deliver := deliverFuncs[backend]; mode == "deliver" && deliver != nil {
		return deliver(target)
	}
	store, err := backends[backend](target)
	// Retry, because the servers of a clustered backend may not have formed their cluster yet.
	for retries := 0; err != nil && retries < 100; retries++ {
		time.Sleep(200 * time.Millisecond)
		store, err = backends[backend](target)
	}
	if err != nil {
		return err
	}
	return http.ListenAndServe(mode, newSubmitHandler(store))
}

// newSubmitHandler returns a handler that stores each submitted message and then responds like
// Forebay's POST /v1/messages.
func newSubmitHandler(store storeFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var m submission
		if err := json.NewDecoder(http.MaxBytesReader(w, r.Body, 256<<10)).Decode(&m); err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		var random [16]byte
		rand.Read(random[:])
		id := fmt.Sprintf("%x-%x-%x-%x-%x", random[:4], random[4:6], random[6:8], random[8:10], random[10:])
		if err := store(r.Context(), id, &m); err != nil {
			http.Error(w, err.Error(), http.StatusServiceUnavailable)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(http.StatusAccepted)
		fmt.Fprintf(w, `{"id":%q,"status":"accepted","accepted_at":%q}`, id, time.Now().UTC().Format(time.RFC3339Nano))
	}
}
