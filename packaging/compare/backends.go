package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	amqp "github.com/rabbitmq/amqp091-go"
	"github.com/redis/rueidis"
	"github.com/synadia-io/orbit.go/jetstreamext"
	"golang.org/x/sys/unix"
)

// The batch sizes and connection counts in this file are tuned separately for each competing
// system, to give that system its highest throughput.

// pendingWrite is a message that is queued for a batchWriter.
type pendingWrite struct {
	id      string
	msg     *submission
	encoded []byte     // id and msg as a JSON array
	done    chan error // receives the write's result
}

// batchWriter writes a batch of messages and returns once the whole batch is durable, which means
// that it would survive a power failure.
type batchWriter func(batch []pendingWrite) error

// newGroupCommitter returns a storeFunc that implements group commit. Each writer runs in its own
// goroutine. The goroutine repeatedly takes up to maxBatch queued messages and writes them as one
// batch.
func newGroupCommitter(maxBatch int, writers ...batchWriter) storeFunc {
	queue := make(chan pendingWrite, 1<<14)
	for _, write := range writers {
		go func() {
			for first := range queue {
				batch := []pendingWrite{first}
				for more := true; more && len(batch) < maxBatch; {
					select {
					case e := <-queue:
						batch = append(batch, e)
					default:
						more = false
					}
				}
				err := write(batch)
				for _, e := range batch {
					e.done <- err
				}
			}
		}()
	}
	return func(_ context.Context, id string, m *submission) error {
		encoded, err := json.Marshal([]any{id, m})
		if err != nil {
			return err
		}
		e := pendingWrite{id, m, encoded, make(chan error, 1)}
		queue <- e
		return <-e.done
	}
}

// openFile returns a storeFunc that appends to a plain file, with one fdatasync per batch.
func openFile(path string) (storeFunc, error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	return newGroupCommitter(1<<14, func(batch []pendingWrite) error {
		var lines []byte
		for _, e := range batch {
			lines = append(append(lines, e.encoded...), '\n')
		}
		if _, err := f.Write(lines); err != nil {
			return err
		}
		return unix.Fdatasync(int(f.Fd()))
	}), nil
}

// openRedis returns a storeFunc that appends to a Redis stream. The client pipelines the commands
// of concurrent requests.
func openRedis(address string) (storeFunc, error) {
	client, err := rueidis.NewClient(rueidis.ClientOption{
		InitAddress: []string{address}, DisableCache: true, PipelineMultiplex: 1,
	})
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context, id string, m *submission) error {
		return client.Do(ctx,
			client.B().Xadd().Key("messages").Id("*").FieldValue().FieldValue("id", id).
				FieldValue("channel", m.Channel).
				FieldValue("priority", m.Priority).FieldValue("client_ref", m.ClientRef).FieldValue("to", m.To).
				FieldValue("body", m.Body).Build()).Error()
	}, nil
}

// natsStreamCount returns the number of JetStream streams to use for a comma-separated list of
// server URLs. Each stream processes one batch at a time.
func natsStreamCount(urls string) int {
	if strings.Contains(urls, ",") { // several URLs mean a NATS cluster
		return 1
	}
	return 4
}

// openNATS returns a storeFunc that publishes atomic batches to JetStream, with one sync per batch.
// In a cluster, each message has one replica on each of the listed servers.
func openNATS(urls string) (storeFunc, error) {
	conn, err := nats.Connect(urls)
	if err != nil {
		return nil, err
	}
	js, err := jetstream.New(conn)
	if err != nil {
		return nil, err
	}

	var writers []batchWriter
	for n := range natsStreamCount(urls) {
		name := fmt.Sprintf("messages%d", n)
		_, err := js.CreateOrUpdateStream(context.Background(),
			jetstream.StreamConfig{Name: name, Subjects: []string{name}, AllowAtomicPublish: true,
				Replicas: 1 + strings.Count(urls, ",")})
		if err != nil {
			return nil, err
		}

		writers = append(writers, func(batch []pendingWrite) error {
			if len(batch) == 1 {
				_, err := js.Publish(context.Background(), name, batch[0].encoded)
				return err
			}

			msgs := make([]*nats.Msg, len(batch))
			for i, e := range batch {
				msgs[i] = &nats.Msg{Subject: name, Data: e.encoded}
			}
			_, err := jetstreamext.PublishMsgBatch(context.Background(), js, msgs, jetstreamext.BatchFlowControl{})
			return err
		})
	}

	return newGroupCommitter(1000, writers...), nil // 1000 is the NATS server's maximum batch size
}

// rabbitQueueCount is the number of RabbitMQ queues, each of which has its own connection.
const rabbitQueueCount = 12

// openRabbitMQ returns a storeFunc that publishes to quorum queues, with publisher confirms.
func openRabbitMQ(urls string) (storeFunc, error) {
	var writers []batchWriter
	for n := range rabbitQueueCount {
		nodes, name := strings.Split(urls, ","), fmt.Sprint("messages", n)
		conn, err := amqp.Dial(nodes[n%len(nodes)])
		if err != nil {
			return nil, err
		}
		ch, err := conn.Channel()
		if err != nil {
			return nil, err
		}
		_, err = ch.QueueDeclare(name, true, false, false, false, amqp.Table{"x-queue-type": "quorum"})
		if err = errors.Join(err, ch.Confirm(false)); err != nil {
			return nil, err
		}
		writers = append(writers, func(batch []pendingWrite) error {
			confirms := make([]*amqp.DeferredConfirmation, len(batch))
			for i, e := range batch {
				var err error
				if confirms[i], err = ch.PublishWithDeferredConfirm("", name, false, false,
					amqp.Publishing{DeliveryMode: amqp.Persistent, Body: e.encoded}); err != nil {
					return err
				}
			}
			for _, c := range confirms {
				if !c.Wait() {
					return errors.New("publish to RabbitMQ: message was not confirmed")
				}
			}
			return nil
		})
	}
	return newGroupCommitter(1000, writers...), nil
}

// copyWriterCount is the number of PostgreSQL connections that run COPY concurrently.
const copyWriterCount = 2

// openPostgres returns a storeFunc that writes to a table with COPY, in one transaction per batch.
func openPostgres(url string) (storeFunc, error) {
	ctx := context.Background()
	var writers []batchWriter
	for range copyWriterCount {
		conn, err := pgx.Connect(ctx, url)
		if err != nil {
			return nil, err
		}
		const createTable = "CREATE TABLE IF NOT EXISTS compared (id text PRIMARY KEY, channel text, priority text, " +
			"client_ref text, body text, accepted_at timestamptz DEFAULT now())"
		if _, err := conn.Exec(ctx, createTable); err != nil {
			return nil, err
		}
		writers = append(writers, func(batch []pendingWrite) error {
			_, err := conn.CopyFrom(ctx, pgx.Identifier{"compared"},
				[]string{"id", "channel", "priority", "client_ref", "body"},
				pgx.CopyFromSlice(len(batch), func(i int) ([]any, error) {
					m := batch[i].msg
					return []any{batch[i].id, m.Channel, m.Priority, m.ClientRef, m.Body}, nil
				}))
			return err
		})
	}
	return newGroupCommitter(10_000, writers...), nil
}
