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

// What is set here favours the others: each setting is the one with which it was fastest.

// entry is a message that waits until a writer has written it.
type entry struct {
	id   string
	m    *submission
	line []byte // both, as JSON
	done chan error
}

// writer writes a group of messages, all or none, and returns when it would survive a power cut.
type writer func(group []entry) error

// grouped has each writer write all that waits, at most so many, and then the next.
func grouped(most int, writers ...writer) keeper {
	waiting := make(chan entry, 1<<14)
	for _, write := range writers {
		go func() {
			for first := range waiting {
				group := []entry{first}
				for more := true; more && len(group) < most; {
					select {
					case e := <-waiting:
						group = append(group, e)
					default:
						more = false
					}
				}
				err := write(group)
				for _, e := range group {
					e.done <- err
				}
			}
		}()
	}
	return func(_ context.Context, id string, m *submission) error {
		line, err := json.Marshal([]any{id, m})
		if err != nil {
			return err
		}
		e := entry{id, m, line, make(chan error, 1)}
		waiting <- e
		return <-e.done
	}
}

// openFile appends to a plain file, one sync for all that wait.
func openFile(path string) (keeper, error) {
	f, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY|os.O_APPEND, 0o600)
	if err != nil {
		return nil, err
	}
	return grouped(1<<14, func(group []entry) error {
		var lines []byte
		for _, e := range group {
			lines = append(append(lines, e.line...), '\n')
		}
		if _, err := f.Write(lines); err != nil {
			return err
		}
		return unix.Fdatasync(int(f.Fd()))
	}), nil
}

// openRedis adds to a stream. The client sends what many requests add together.
func openRedis(address string) (keeper, error) {
	client, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{address}, DisableCache: true, PipelineMultiplex: 1})
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context, id string, m *submission) error {
		return client.Do(ctx, client.B().Xadd().Key("messages").Id("*").FieldValue().FieldValue("id", id).FieldValue("channel", m.Channel).
			FieldValue("priority", m.Priority).FieldValue("client_ref", m.ClientRef).FieldValue("to", m.To).FieldValue("body", m.Body).Build()).Error()
	}, nil
}

// natsStreams is how many there are, each of which takes one batch after the other.
func natsStreams(urls string) int {
	if strings.Contains(urls, ",") { // a cluster
		return 1
	}
	return 4
}

// openNATS publishes atomic batches: one sync each. With several servers each message has a copy on
// up to three.
func openNATS(urls string) (keeper, error) {
	conn, err := nats.Connect(urls)
	if err != nil {
		return nil, err
	}
	js, err := jetstream.New(conn)
	if err != nil {
		return nil, err
	}
	var writers []writer
	for n := range natsStreams(urls) {
		name := fmt.Sprintf("messages%d", n)
		_, err := js.CreateOrUpdateStream(context.Background(), jetstream.StreamConfig{Name: name, Subjects: []string{name}, AllowAtomicPublish: true,
			Replicas: 1 + strings.Count(urls, ",")})
		if err != nil {
			return nil, err
		}
		writers = append(writers, func(group []entry) error {
			if len(group) == 1 {
				_, err := js.Publish(context.Background(), name, group[0].line)
				return err
			}
			batch := make([]*nats.Msg, len(group))
			for i, e := range group {
				batch[i] = &nats.Msg{Subject: name, Data: e.line}
			}
			_, err := jetstreamext.PublishMsgBatch(context.Background(), js, batch, jetstreamext.BatchFlowControl{})
			return err
		})
	}
	return grouped(1000, writers...), nil // the server takes no larger ones
}

const rabbitQueues = 12

// openRabbitMQ publishes to quorum queues, with publisher confirms.
func openRabbitMQ(urls string) (keeper, error) {
	var writers []writer
	for n := range rabbitQueues {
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
		writers = append(writers, func(group []entry) error {
			confirms := make([]*amqp.DeferredConfirmation, len(group))
			for i, e := range group {
				var err error
				if confirms[i], err = ch.PublishWithDeferredConfirm("", name, false, false, amqp.Publishing{DeliveryMode: amqp.Persistent, Body: e.line}); err != nil {
					return err
				}
			}
			for _, c := range confirms {
				if !c.Wait() {
					return errors.New("RabbitMQ has not taken a message")
				}
			}
			return nil
		})
	}
	return grouped(1000, writers...), nil
}

const copyWriters = 2

// openPostgres copies what waits into a table, a transaction for each group.
func openPostgres(url string) (keeper, error) {
	ctx := context.Background()
	var writers []writer
	for range copyWriters {
		conn, err := pgx.Connect(ctx, url)
		if err != nil {
			return nil, err
		}
		const table = "CREATE TABLE IF NOT EXISTS compared (id text PRIMARY KEY, channel text, priority text, client_ref text, body text, accepted_at timestamptz DEFAULT now())"
		if _, err := conn.Exec(ctx, table); err != nil {
			return nil, err
		}
		writers = append(writers, func(group []entry) error {
			_, err := conn.CopyFrom(ctx, pgx.Identifier{"compared"}, []string{"id", "channel", "priority", "client_ref", "body"},
				pgx.CopyFromSlice(len(group), func(i int) ([]any, error) {
					m := group[i].m
					return []any{group[i].id, m.Channel, m.Priority, m.ClientRef, m.Body}, nil
				}))
			return err
		})
	}
	return grouped(10_000, writers...), nil
}
