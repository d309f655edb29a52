package main

import (
	"bytes"
	"cmp"
	"crypto/tls"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"github.com/spf13/cobra"

	"forebay/httpapi/client"
	"forebay/wal/disk"
	"forebay/wal/message"
)

type apiFlags struct{ url, keyFile string }

func (f *apiFlags) register(cmd *cobra.Command) {
	cmd.Flags().StringVar(&f.url, "url", "", "")
	cmd.Flags().StringVar(&f.keyFile, "key-file", "", "")
}

func (f *apiFlags) resolveURL(a *app) (string, *tls.Config, error) {
	if url := cmp.Or(f.url, a.getenv("FOREBAY_URL")); url != "" {
		return strings.TrimRight(url, "/"), &tls.Config{}, nil
	}
	c, _, err := a.loadConfig()
	// The configuration could not be loaded, perhaps because this user may not read it. Fall back
	// to the default address.
	if err != nil {
		return "http://127.0.0.1:8080", &tls.Config{}, nil
	}
	if c.HTTP.TLSCertFile == "" {
		return c.HTTP.LocalURL(), &tls.Config{}, nil
	}
	tlsConfig, err := pinnedTLSConfig(c.HTTP.TLSCertFile)
	if err != nil {
		return "", nil, fmt.Errorf("read server certificate: %w; alternatively, set --url to a "+
			"host name for which the certificate is valid", err)
	}
	return c.HTTP.LocalURL(), tlsConfig, nil
}

// pinnedTLSConfig returns a TLS configuration that trusts only the certificates in certFile. Use it
// to connect to the local node, where normal verification would fail. The node's certificate is
// issued for the external host name rather than for the local address. It may also come from a CA
// that this machine does not trust.
func pinnedTLSConfig(certFile string) (*tls.Config, error) {
	content, err := disk.ReadSecret(certFile)
	if err != nil {
		return nil, err
	}
	return &tls.Config{InsecureSkipVerify: true, VerifyConnection: func(c tls.ConnectionState) error {
		for block, rest := pem.Decode(content); block != nil; block, rest = pem.Decode(rest) {
			if bytes.Equal(block.Bytes, c.PeerCertificates[0].Raw) {
				return nil
			}
		}
		return fmt.Errorf("the server's certificate does not match %s", certFile)
	}}, nil
}

func (f *apiFlags) apiKeys(a *app) ([]string, error) {
	if f.keyFile == "" {
		if key := a.getenv("FOREBAY_KEY"); key != "" {
			return []string{key}, nil
		}
		return nil, usagef("no API key: pass --key-file FILE or set FOREBAY_KEY; create a key " +
			"with `forebay key create ACCOUNT`")
	}
	content, err := disk.ReadSecret(f.keyFile)
	if err != nil {
		return nil, fmt.Errorf("read API key: %w", err)
	}
	keys := strings.Fields(string(content))
	if len(keys) == 0 {
		return nil, fmt.Errorf("%s contains no API key; create a key with `forebay key create "+
			"ACCOUNT`", f.keyFile)
	}
	return keys, nil
}

func sendCommand(a *app) *cobra.Command {
	var api apiFlags
	var idempotencyKey string
	var waitSeconds int
	var metadata map[string]string

	parseSeconds := func(text string) (any, error) { return strconv.Atoi(text) }
	// Each flag sets one field of the message.
	op := newOperationCommand(newCommand("send [TEXT]", nil), nil,
		withFixedValue("channel", "archive"), withParsedFlag("ttl", "ttl-seconds", parseSeconds),
		stringFlags("channel", "to", "type", "subject", "html", "priority", "send-at", "provider"),
		stringFlags("client-ref", "callback-url"))

	op.RunE = func(cmd *cobra.Command, args []string) error {
		// Treat a flag with an empty value as omitted. A script may pass --priority "$VAR" with VAR
		// unset.
		maps.DeleteFunc(op.requestValues, func(_ string, value any) bool { return value == "" })
		if len(args) == 0 && op.requestValues["html"] == nil {
			return usagef("forebay send: missing message body; pass TEXT, or - to read it from " +
				"standard input")
		}
		if cmd.Flags().Changed("wait") && (waitSeconds < 1 || waitSeconds > 30) {
			return usagef("--wait %d is out of range; use 1 to 30", waitSeconds)
		}

		keys, err := api.apiKeys(a)
		if err != nil {
			return err
		}

		if len(metadata) > 0 {
			op.requestValues["metadata"] = metadata
		}
		if len(args) == 1 {
			if op.requestValues["body"], err = readMessageText(args[0], a.stdin); err != nil {
				return err
			}
		}

		url, tlsConfig, err := api.resolveURL(a)
		if err != nil {
			return err
		}

		body, err := json.Marshal(op.requestValues, json.Deterministic(true))
		if err != nil {
			return usagef("the message is not valid UTF-8: %w", err)
		}

		c, err := client.New(client.Config{
			URL: url, Key: keys[0],
			MaxAttempts: 1, // report a wrong URL or a rate limit immediately
			Transport: &http.Transport{
				DisableKeepAlives: true, TLSClientConfig: tlsConfig,
				ExpectContinueTimeout: time.Second,
			},
		})
		if err != nil {
			return usagef("%w", err)
		}

		wait := time.Duration(waitSeconds) * time.Second
		idempotencyKey = cmp.Or(idempotencyKey, client.NewIdempotencyKey())
		result, err := c.SendJSON(cmd.Context(), body, idempotencyKey, wait)
		if err != nil {
			return explainSendError(err)
		}
		return printReceipt(a, result.Receipt)
	}

	api.register(op.Command)
	op.Flags().StringToStringVar(&metadata, "metadata", nil, "")
	op.Flags().StringVar(&idempotencyKey, "idempotency-key", "", "")
	op.Flags().IntVar(&waitSeconds, "wait", 0, "")
	return op.Command
}

const maxMessageBytes = 4 << 20 // larger than any message that the API accepts

func readMessageText(arg string, stdin io.Reader) (string, error) {
	if arg != "-" {
		return arg, nil
	}
	content, err := io.ReadAll(io.LimitReader(stdin, maxMessageBytes))
	if err != nil {
		return "", fmt.Errorf("read standard input: %w", err)
	}
	return string(content), nil
}

// printReceipt prints the receipt with the API's field order and time format.
func printReceipt(a *app, r client.Receipt) error {
	text, err := json.Marshal(struct {
		ID         string            `json:"id"`
		Status     client.Status     `json:"status"`
		AcceptedAt message.Timestamp `json:"accepted_at"`
	}{r.ID, r.Status, message.Timestamp{Time: r.AcceptedAt}})
	if err != nil {
		return fmt.Errorf("encode receipt: %w", err)
	}
	return a.print(jsontext.Value(text), printFields)
}

// explainSendError adds to the error of a submission what the user can do about it.
func explainSendError(err error) error {
	rejection, responded := errors.AsType[*client.Error](err)
	switch {
	case !responded:
		return fmt.Errorf("%w; check that the server is running at this address, or set --url "+
			"or FOREBAY_URL", err)
	case rejection.Code == "":
		return fmt.Errorf("%w; check --url", err)
	case rejection.RetryAfter > 0:
		return fmt.Errorf("temporarily rejected, retry in %.0f s: %w",
			rejection.RetryAfter.Seconds(), err)
	}
	return err
}
