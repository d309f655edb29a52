package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/redis/rueidis"
)

// dumpFuncs maps a backend name to a function that prints the client_ref of every stored message,
// one per line. The benchmark uses the output to check which messages survived a crash.
var dumpFuncs = map[string]func(target string, out *bufio.Writer) error{
	"file": dumpFile, "redis": dumpRedis, "nats": dumpNATS, "copy": dumpPostgres,
}

// parseClientRef returns the client_ref of a JSON-encoded message, as stored by the file backend
// and the NATS backend.
func parseClientRef(line []byte) (string, error) {
	var id string
	var m submission
	err := json.Unmarshal(line, &[]any{&id, &m})
	return m.ClientRef, err
}

func dumpFile(path string, out *bufio.Writer) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	scanner := bufio.NewScanner(f)
	for scanner.Scan() {
		// A crash may have truncated the last line.
		if ref, err := parseClientRef(scanner.Bytes()); err == nil {
			fmt.Fprintln(out, ref)
		}
	}
	return scanner.Err()
}

func dumpRedis(address string, out *bufio.Writer) error {
	client, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{address}, DisableCache: true})
	// Redis is still loading its data from disk.
	for err != nil && strings.HasPrefix(err.Error(), "LOADING") {
		time.Sleep(50 * time.Millisecond)
		client, err = rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{address}, DisableCache: true})
	}
	if err != nil {
		return err
	}
	defer client.Close()
	for start := "-"; ; {
		page, err := client.Do(context.Background(),
			client.B().Xrange().Key("messages").Start(start).End("+").Count(10_000).Build()).AsXRange()
		if err != nil || len(page) == 0 {
			return err
		}
		for _, entry := range page {
			fmt.Fprintln(out, entry.FieldValues["client_ref"])
		}
		start = "(" + page[len(page)-1].ID
	}
}

func dumpNATS(url string, out *bufio.Writer) error {
	conn, err := nats.Connect(url)
	if err != nil {
		return err
	}
	defer conn.Close()
	js, err := jetstream.New(conn)
	if err != nil {
		return err
	}

	for n := range natsStreamCount(url) {
		ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
		defer cancel()
		stream, err := js.Stream(ctx, fmt.Sprintf("messages%d", n))
		if err != nil {
			return err
		}
		info, err := stream.Info(ctx)
		if err != nil {
			return err
		}

		consumer, err := stream.OrderedConsumer(ctx, jetstream.OrderedConsumerConfig{})
		if err != nil {
			return err
		}

		for remaining := int(info.State.Msgs); remaining > 0; {
			batch, err := consumer.Fetch(min(remaining, 1000))
			if err != nil {
				return err
			}
			for m := range batch.Messages() {
				ref, err := parseClientRef(m.Data())
				if err != nil {
					return err
				}
				fmt.Fprintln(out, ref)
				remaining--
			}
			if err := errors.Join(batch.Error(), ctx.Err()); err != nil {
				return err
			}
		}
	}
	return nil
}

func dumpPostgres(url string, out *bufio.Writer) error {
	ctx := context.Background()
	conn, err := pgx.Connect(ctx, url)
	if err != nil {
		return err
	}
	defer conn.Close(ctx)
	rows, err := conn.Query(ctx, "SELECT client_ref FROM compared")
	if err != nil {
		return err
	}
	var ref string
	_, err = pgx.ForEachRow(rows, []any{&ref}, func() error {
		_, err := fmt.Fprintln(out, ref)
		return err
	})
	return err
}
