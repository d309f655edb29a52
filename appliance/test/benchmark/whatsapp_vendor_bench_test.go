//go:build bench

package benchmark

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json"

	"forebay/appliance/test/testenv/fakes"
)

const (
	whatsAppNumbers = 10
	// statusInterval is the time before each of a message's reports. All of them are due within
	// arrivalGracePeriod.
	statusInterval = 300 * time.Millisecond
	// maxReportConnections is per node. Further reports wait for a connection.
	maxReportConnections = 500
)

var reportedStatuses = []string{"sent", "delivered", "read"}

// statusWebhookFormat follows the status messages webhook in Meta's reference for the Cloud API.
const statusWebhookFormat = `{"object":"whatsapp_business_account","entry":[{` +
	`"id":"102290129340398","changes":[{"value":{"messaging_product":"whatsapp",` +
	`"metadata":{"display_phone_number":"15550783881","phone_number_id":%q},` +
	`"statuses":[{"id":%q,"status":%q,"timestamp":"%d","recipient_id":%q,` +
	`"biz_opaque_callback_data":%q,"pricing":{"billable":true,"pricing_model":"PMP",` +
	`"type":"regular","category":"utility"}}]},"field":"messages"}]}]}`

// whatsAppVendor stands for Meta. Its numbers accept every message, and post a signed webhook for
// each of reportedStatuses. Unlike Meta, it does not repeat a report that fails.
type whatsAppVendor struct {
	client  *http.Client
	posting sync.WaitGroup

	mu           sync.Mutex // guards the fields below
	nodeURLs     []string   // where reports go; nil while new messages get none
	requestTimes [whatsAppNumbers][]time.Time
	// failedReports counts, by error, the reports that did not get 200. A report that still waits for
	// one of the vendor's connections has not failed.
	failedReports map[string]int
}

func whatsAppProviderName(number int) string { return fmt.Sprint("number", number) }

// startWhatsAppVendor starts a host for each number, and adds the numbers' settings to providers.
func startWhatsAppVendor(
	b *testing.B, ca *certificateAuthority, providers map[string]any, onArrival func(body []byte),
) *whatsAppVendor {
	v := &whatsAppVendor{client: &http.Client{Transport: &http.Transport{
		MaxConnsPerHost: maxReportConnections, MaxIdleConnsPerHost: maxReportConnections,
		TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}}}
	v.failedReports = map[string]int{}
	b.Cleanup(func() {
		v.reportTo(nil)
		v.posting.Wait()
		v.client.CloseIdleConnections()
	})
	ctx, secretFile := b.Context(), filepath.Join(b.TempDir(), "secret")
	mustSucceed(b, os.WriteFile(secretFile, []byte(fakes.WhatsAppAppSecret), 0o600))
	for number := range whatsAppNumbers {
		numberID := fmt.Sprint(1000 + number)
		service := &remoteService{roundTrip: internetRoundTrip,
			responseTime: responseTime{400 * time.Millisecond, 0.4},
			onArrival:    func(body []byte) { v.recordRequest(number); onArrival(body) },
			onAccepted:   func(body []byte, id string) { v.scheduleReports(ctx, numberID, id, body) }}
		providers[whatsAppProviderName(number)] = map[string]any{"channel": "whatsapp",
			"base_url": service.startHTTPSHost(b, ca), "phone_number_id": numberID,
			"access_token_file": secretFile, "app_secret_file": secretFile}
	}
	return v
}

// reportTo sets the nodes that get the reports for messages that are accepted from now on.
func (v *whatsAppVendor) reportTo(nodeURLs []string) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.nodeURLs = nodeURLs
}

func (v *whatsAppVendor) scheduleReports(ctx context.Context, numberID, id string, body []byte) {
	var request struct {
		To           string `json:"to"`
		CallbackData string `json:"biz_opaque_callback_data"`
	}
	if json.Unmarshal(body, &request) != nil {
		return
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	urls := v.nodeURLs
	if urls == nil {
		return
	}
	v.posting.Go(func() {
		dueAt := time.Now()
		for _, status := range reportedStatuses {
			dueAt = dueAt.Add(statusInterval)
			time.Sleep(time.Until(dueAt))
			report := fmt.Appendf(nil, statusWebhookFormat, numberID, id, status, dueAt.Unix(),
				strings.TrimPrefix(request.To, "+"), request.CallbackData)
			if err := v.postReport(ctx, urls[rand.N(len(urls))], report); err != nil {
				v.recordFailedReport(err)
			}
		}
	})
}

func (v *whatsAppVendor) postReport(ctx context.Context, nodeURL string, body []byte) error {
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, nodeURL+"/hooks/whatsapp",
		bytes.NewReader(body))
	if err != nil {
		return err
	}
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("X-Hub-Signature-256", fakes.HubSignature(fakes.WhatsAppAppSecret, body))
	response, err := v.client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	io.Copy(io.Discard, response.Body)
	if response.StatusCode != http.StatusOK {
		return errors.New(response.Status)
	}
	return nil
}

func (v *whatsAppVendor) recordFailedReport(err error) {
	if networkErr, ok := errors.AsType[*net.OpError](err); ok {
		err = networkErr.Err // without the port, which differs for each connection
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	v.failedReports[err.Error()]++
}

// describeFailedReports returns how many reports have failed with each error.
func (v *whatsAppVendor) describeFailedReports() string {
	v.mu.Lock()
	defer v.mu.Unlock()
	var counts []string
	for _, text := range slices.Sorted(maps.Keys(v.failedReports)) {
		counts = append(counts, fmt.Sprintf("%d × %s", v.failedReports[text], text))
	}
	return cmp.Or(strings.Join(counts, "; "), "none")
}

func (v *whatsAppVendor) recordRequest(number int) {
	v.mu.Lock()
	defer v.mu.Unlock()
	v.requestTimes[number] = append(v.requestTimes[number], time.Now())
}

// peakRate returns the most requests that any number got in a sliding window of one second.
func (v *whatsAppVendor) peakRate() (peak int) {
	v.mu.Lock()
	defer v.mu.Unlock()
	for _, times := range v.requestTimes {
		first := 0
		for last, t := range times {
			for t.Sub(times[first]) >= time.Second {
				first++
			}
			peak = max(peak, last-first+1)
		}
	}
	return peak
}
