package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net/http"
	"strings"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
	"github.com/redis/rueidis"
)

// deliverFuncs maps a backend name to a function that consumes the backend's messages, posts each
// message to its URL, and then acknowledges it. The functions return only on an error.
var deliverFuncs = map[string]func(target string) error{"redis": deliverRedis, "nats": deliverNATS}

var httpClient = http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: 32}}

// requestSlots is a semaphore that limits the number of delivery requests in flight.
var requestSlots = make(chan struct{}, 32)

// postAsync posts body to url in a new goroutine and then calls ack. It blocks while all request
// slots are in use. There are no retries: the process exits if the request or ack fails.
func postAsync(url, body string, ack func() error) {
	requestSlots <- struct{}{}
	go func() {
		defer func() { <-requestSlots }()
		resp, err := httpClient.Post(url, "text/plain", strings.NewReader(body))
		if err == nil {
			_, _ = io.Copy(io.Discard, resp.Body)
			resp.Body.Close()
			err = ack()
		}
		if err != nil {
			log.Fatalf("compare: deliver to %s: %v", url, err)
		}
	}()
}

// deliverRedis delivers the messages of the Redis stream through a consumer group.
func deliverRedis(address string) error {
	client, err := rueidis.NewClient(rueidis.ClientOption{InitAddress: []string{address}, DisableCache: true})
	if err != nil {
		return err
	}
	ctx := context.Background()
	if err := client.Do(ctx, client.B().XgroupCreate().Key("messages").Group("senders").Id("0").Mkstream().Build()).
		Error(); err != nil {
		return err
	}
	for {
		entries, err := client.Do(ctx,
			client.B().Xreadgroup().Group("senders", "one").Count(100).Block(0).Streams().Key("messages").Id(">").
				Build()).AsXRead()
		if err != nil {
			return err
		}
		for _, e := range entries["messages"] {
			postAsync(e.FieldValues["to"], e.FieldValues["body"], func() error {
				return client.Do(ctx, client.B().Xack().Key("messages").Group("senders").Id(e.ID).Build()).Error()
			})
		}
	}
}

// deliverNATS delivers the messages of all JetStream streams, with one durable consumer per stream.
func deliverNATS(url string) error {
	conn, err := nats.Connect(url)
	if err != nil {
		return err
	}
	js, err := jetstream.New(conn)
	if err != nil {
		return err
	}

	for n := range natsStreamCount(url) {
		consumer, err := js.CreateOrUpdateConsumer(context.Background(), fmt.Sprintf("messages%d", n),
			jetstream.ConsumerConfig{Durable: "senders", AckPolicy: jetstream.AckExplicitPolicy})
		if err != nil {
			return err
		}

		_, err = consumer.Consume(func(msg jetstream.Msg) {
			var id string
			var m submission
			if err := json.Unmarshal(msg.Data(), &[]any{&id, &m}); err != nil {
				log.Fatalf("compare: decode message: %v", err)
			}
			postAsync(m.To, m.Body, msg.Ack)
		})
		if err != nil {
			return err
		}
	}

	select {}
}
