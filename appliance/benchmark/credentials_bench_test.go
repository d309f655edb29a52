//go:build bench

package benchmark

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/appliancetest"
)

const (
	credentialAccounts = 10_000
	revokedAccounts    = 9_000 // more than the open breakers that Raft replicates
	credentialRate     = 500   // messages per second
	credentialDuration = 20 * time.Second
)

// BenchmarkAccountCredentials measures the cost of giving each of 10,000 accounts its own
// credentials for an SMS provider. The nodes have default settings, PostgreSQL and an encryption
// key. Each variant has its own node, so that the baselines do not pay for idle credentials.
//
// In the first baseline, as many accounts use the operator's credentials, so the ratio is the cost
// of the credentials alone. In the second, one account with its own credentials sends everything,
// so the ratio also includes what any account costs, such as its rate limit leases.
//
// Finally the vendor revokes most tokens, and the remaining accounts keep sending.
func BenchmarkAccountCredentials(b *testing.B) {
	v := startSMSVendor(b)
	own := v.deploy(b, credentialAccounts, true)
	variants := []*smsDeployment{own, v.deploy(b, credentialAccounts, false), v.deploy(b, 1, true)}
	for _, d := range variants {
		v.measure(b, d, d.apiKeys) // warm up
	}
	costs, p99s := make([][]float64, len(variants)), make([][]float64, len(variants))
	for range measurementRounds {
		for i, d := range variants {
			cost, p99 := v.measure(b, d, d.apiKeys)
			costs[i], p99s[i] = append(costs[i], cost), append(p99s[i], p99)
		}
	}
	b.Logf("by variant: %.0f µs of CPU per message, p99 %.0f ms", costs, p99s)
	const name = "SMS from 10,000 accounts with their own credentials"
	compare := func(baseline string, i int, target, seriesTarget string) {
		addResultRow(name+": CPU time ÷ "+baseline, fmt.Sprintf("%.2f (%.0f µs ÷ %.0f µs)",
			median(costs[0])/median(costs[i]), median(costs[0]), median(costs[i])), target)
		series := variants[i].listSeries()
		addResultRow(name+": metric series beyond "+baseline, fmt.Sprintf("%d (%d and %d in all)",
			countAddedSeries(b, own, series), len(own.listSeries()), len(series)), seriesTarget)
	}
	// The first baseline lacks the series that appear with the first request to /v1/providers.
	compare("the same accounts with the operator's", 1, "≤ 1.2", "")
	compare("one account with its own", 2, "", "0")
	b.ReportMetric(median(costs[0])/median(costs[1]), "ratio")
	v.measureRevocation(b, own, median(costs[0]), median(p99s[0]))
}

// smsVendor is a provider at which the token of the account aN is TOKEN-N.
type smsVendor struct {
	service       remoteService
	ca            *certificateAuthority
	url           string
	currentRun    atomic.Pointer[streamRun]
	revokedBelow  atomic.Int64 // tokens with a lower number get 401
	rejectedCount atomic.Int64
}

func startSMSVendor(b *testing.B) *smsVendor {
	v := &smsVendor{ca: newCertificateAuthority(b)}
	v.service.roundTrip = internetRoundTrip
	v.service.responseTime = responseTime{300 * time.Millisecond, 0.4}
	v.service.onArrival = func(body []byte) { v.currentRun.Load().recordArrival(body) }
	v.service.isUnauthorized = func(r *http.Request) bool {
		_, token, _ := r.BasicAuth()
		number, err := strconv.ParseInt(strings.TrimPrefix(token, "TOKEN-"), 10, 64)
		isRevoked := err == nil && number < v.revokedBelow.Load()
		if isRevoked {
			v.rejectedCount.Add(1)
		}
		return isRevoked
	}
	v.url = v.service.startHTTPSHost(b, v.ca)
	return v
}

type smsDeployment struct {
	node    *appliancetest.Process
	apiKeys []string // by account number
}

func (v *smsVendor) deploy(b *testing.B, accounts int, ownCredentials bool) *smsDeployment {
	secretFile := filepath.Join(b.TempDir(), "secret")
	mustSucceed(b, os.WriteFile(secretFile, []byte(strings.Repeat("a", 64)), 0o600))
	provider := map[string]any{"preset": "twilio", "url": v.url,
		"allow_cidrs": []string{"127.0.0.0/8"}}
	if ownCredentials {
		provider["account_settings"] = []string{"username", "token", "from"}
	} else {
		provider["username"], provider["token_file"], provider["from"] = "AC", secretFile, "+15017122661"
	}
	scenario := arrivalScenario{settings: []string{"FOREBAY_ENCRYPTION_KEY_FILES=[" + secretFile + "]"}}
	d := &smsDeployment{node: scenario.startNodes(b, v.ca, map[string]any{"sms": provider})[0]}
	admin := d.node.Admin()
	defer admin.Close()
	setUp := func(name string, target appliancetest.APITarget) error {
		if err := assignProvider(b, admin, name, "sms"); err != nil || !ownCredentials {
			return err
		}
		client := d.node.AsNode()
		client.APIKey = target.APIKey
		status, text := client.Request("PUT", "/v1/providers/sms", fmt.Sprintf(
			`{"username":"AC%032[1]s","token":"TOKEN-%[1]s","from":"+1501712%04[1]s"}`, name[1:]))
		if status != http.StatusOK {
			return fmt.Errorf("set credentials: %d %s", status, text)
		}
		return nil
	}
	d.apiKeys = createAccounts(b, d.node, "a", accounts, setUp)
	return d
}

// measure sends messages from random accounts at a fixed rate. It returns the node's CPU time per
// message in microseconds, and the p99 of the time from request to arrival in milliseconds.
func (v *smsVendor) measure(b *testing.B, d *smsDeployment, apiKeys []string) (cost, p99 float64) {
	run := newStreamRun(arrivalStream{name: "sms", channel: "http", rate: credentialRate},
		credentialDuration, false)
	run.apiKeys = apiKeys
	v.currentRun.Store(run)
	const sent = `forebay_messages_final_total{channel="http",status="sent"}`
	sentBefore, cpuBefore := d.node.AsNode().Metric(sent), processCPUTime(b, d.node.PID())
	mustSucceed(b, run.send(b, run.loadConfig([]string{d.node.URL})))
	accepted := float64(len(run.arrivedAt)) - float64(run.notAccepted)
	appliancetest.Eventually(b, 3*time.Minute, "all messages are sent", func() bool {
		time.Sleep(2 * time.Second) // poll slowly, because scrapes use the node's CPU
		return d.node.AsNode().Metric(sent) >= sentBefore+accepted
	})
	cpuTime := processCPUTime(b, d.node.PID()) - cpuBefore
	return float64(cpuTime.Microseconds()) / accepted, run.summarizeFrom(0).p99
}

// measureRevocation gives each account with a revoked token two messages, and then measures the
// other accounts while those messages wait. The baselines are from before the revocation.
func (v *smsVendor) measureRevocation(b *testing.B, d *smsDeployment, baseCost, baseP99 float64) {
	v.revokedBelow.Store(revokedAccounts)
	start, revoked, seriesBefore := time.Now(), d.apiKeys[:revokedAccounts], d.listSeries()
	forEachConcurrently(b, slices.Concat(revoked, revoked), func(_ int, apiKey string) error {
		target := d.node.Target()
		target.APIKey = apiKey
		if target.TrySubmit(map[string]any{"channel": "http", "to": "+4915112345678", "body": "x"}) == "" {
			return errors.New("the message was not accepted")
		}
		return nil
	})
	// The rounds last long enough to include the breakers' first probes.
	const raftCommands = "forebay_raft_commands_total"
	var costs, p99s, commands []float64
	for range 2 * measurementRounds {
		commandsBefore := d.node.AsNode().Metric(raftCommands)
		cost, p99 := v.measure(b, d, d.apiKeys[revokedAccounts:])
		commands = append(commands, d.node.AsNode().Metric(raftCommands)-commandsBefore)
		costs, p99s = append(costs, cost), append(p99s, p99)
	}
	b.Logf("beside revoked tokens: %.0f µs of CPU per message, p99 %.0f ms, %.0f Raft commands",
		costs, p99s, commands)
	const name = "SMS beside 9,000 accounts with revoked tokens"
	addResultRow(name+": CPU time ÷ before", fmt.Sprintf("%.2f (%.0f µs ÷ %.0f µs; worst round %.0f µs)",
		median(costs)/baseCost, median(costs), baseCost, slices.Max(costs)), "")
	addResultRow(name+": p99 to arrival", fmt.Sprintf("%.0f ms (before: %.0f ms; worst round %.0f ms)",
		median(p99s), baseP99, slices.Max(p99s)), "≤ 500 ms")
	addResultRow(name+": requests for each revoked token", fmt.Sprintf("%.1f in %.0f s",
		float64(v.rejectedCount.Load())/revokedAccounts, time.Since(start).Seconds()), "")
	addResultRow(name+": added metric series", fmt.Sprint(countAddedSeries(b, d, seriesBefore)), "")
}

func (d *smsDeployment) listSeries() (series []string) {
	for line := range strings.Lines(d.node.AsNode().ScrapeMetrics()) {
		if end := strings.LastIndexByte(line, ' '); end > 0 && line[0] != '#' {
			series = append(series, line[:end])
		}
	}
	return series
}

// countAddedSeries returns the number of d's metric series that baseline lacks, and logs them.
func countAddedSeries(b *testing.B, d *smsDeployment, baseline []string) int {
	added := slices.DeleteFunc(d.listSeries(), func(s string) bool {
		return slices.Contains(baseline, s)
	})
	count := len(added)
	b.Logf("added series without buckets: %s", slices.DeleteFunc(added, func(s string) bool {
		return strings.Contains(s, "_bucket{")
	}))
	return count
}
