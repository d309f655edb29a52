package alerting

import "time"

// situation is something that happens to a site for a while. Before and after it, everything works.
type situation struct {
	name string
	harm harm

	// main and fallback replace the ordinary responses of the two providers.
	main, fallback    func(*request) response
	reportDelay       time.Duration // makes the situation and the recovery last that much longer
	needsFallback     bool
	fallbackPerSecond int  // the setting per_second
	fallbackFails     bool // so its own messages deserve a page

	traffic   traffic
	receivers receivers // if there are any, the site sends webhooks instead

	batch    batch
	restarts bool // halfway through the situation

	sampledWith fallbackUse // see isInSample; the default is an idle fallback for SMS
}

func (s *situation) mayHaveFallbackProvider() bool {
	return s.traffic == smsTraffic && s.receivers.count == 0
}

// traffic says what a site sends through its main provider.
type traffic int

const (
	smsTraffic traffic = iota
	// Each message of pairTraffic has a fallback message, which the spare provider sends. As with
	// WhatsApp, the main provider reports on every message.
	pairTraffic
	pushTraffic // through the preset fcm
)

// harm says what the operator must be told.
type harm int

const (
	harmless harm = iota // every page is needless
	outage               // needs a page
	// A fallback covers a refusal, and a warning is then enough. Without one, it is an outage.
	refusal
	lostReports // needs the warning reports_failing, which is needless in any other situation
)

type receivers struct {
	count    int
	dead     int // from the start to the end
	affected int // have the fault while the situation lasts
	fault    fault
}

// batch describes the messages that are submitted at once when a situation begins. Webhooks go to
// all receivers in turn. SMS belong to an account that sends nothing else, unless isOfRegularAccount.
type batch struct {
	size               int
	isOfRegularAccount bool
	respond            func(*request) response // for both providers, and for good; may be nil
	// isNightly means that the site sends nothing but this batch, and one like it at the start.
	isNightly bool
}

func always(resp response) func(*request) response {
	return func(*request) response { return resp }
}

func sometimes(p float64, respond func(*request) response) func(*request) response {
	return func(r *request) response {
		if r.chance(p) {
			return respond(r)
		}
		return ordinary(r)
	}
}

func inFirstHalf(resp response) func(*request) response {
	return func(r *request) response {
		if r.progress < 0.5 {
			return resp
		}
		return ordinary(r)
	}
}

func reported(after func(time.Duration) response, mean time.Duration) func(*request) response {
	return func(r *request) response { return after(about(r.rng, mean)) }
}

var situations = []situation{
	{name: "7% fail for ordinary reasons"},
	{name: "25% reported unreachable after 2m",
		main: sometimes(0.25, reported(unreachableAfter, 2*time.Minute))},
	{name: "10% get 500, and a retry works", main: sometimes(0.1, always(serverError))},
	{name: "10% get 500, fallback rejects the login", main: sometimes(0.1, always(serverError)),
		needsFallback: true, fallbackFails: true, fallback: always(wrongPassword)},
	{name: "newsletter, 5% bounce after 10m", reportDelay: 10 * time.Minute,
		batch: batch{size: 2000, isOfRegularAccount: true,
			respond: sometimes(0.05, reported(unreachableAfter, 10*time.Minute))}},
	{name: "50 invalid numbers", batch: batch{size: 50, respond: always(invalidNumber)}},
	{name: "20 texts that all providers refuse",
		batch: batch{size: 20, respond: always(refusedContent)}},
	{name: "500 texts that all providers refuse", sampledWith: busyFallback,
		batch: batch{size: 500, respond: always(refusedContent)}},
	{name: "500 refused texts of a regular account",
		batch: batch{size: 500, isOfRegularAccount: true, respond: always(refusedContent)}},
	{name: "restart", restarts: true},

	{name: "402 to all", harm: refusal, main: always(noCredit)},
	{name: "402 to all, and a restart", harm: refusal, main: always(noCredit), restarts: true,
		sampledWith: noFallback},
	{name: "402 to a campaign, slow fallback", harm: refusal, main: always(noCredit),
		needsFallback: true, fallbackPerSecond: 10, batch: batch{size: 1000}},
	{name: "503 to a campaign, fallback throttles", harm: refusal, main: always(unavailable),
		needsFallback: true, fallback: sometimes(0.2, always(rateLimited)),
		batch: batch{size: 1000}},
	{name: "402 from both, main recovers first", harm: outage, main: inFirstHalf(noCredit),
		needsFallback: true, fallbackFails: true, fallback: always(noCredit)},
	{name: "402 from both, fallback recovers first", harm: outage, main: always(noCredit),
		needsFallback: true, fallbackFails: true, fallback: inFirstHalf(noCredit)},
	{name: "all reported failed after 5s", harm: outage,
		main: always(senderBlockedAfter(5 * time.Second))},
	{name: "all reported failed after 2m", harm: outage, reportDelay: 2 * time.Minute,
		main: reported(senderBlockedAfter, 2*time.Minute)},
	{name: "all reported failed after 15m", harm: outage, reportDelay: 15 * time.Minute,
		main: always(senderBlockedAfter(15 * time.Minute))},
	{name: "70% fail, sender blamed", harm: outage,
		main: sometimes(0.7, reported(senderBlockedAfter, 20*time.Second))},
	{name: "70% fail, recipient blamed", harm: outage, main: sometimes(0.7, always(invalidNumber))},

	{name: "pairs: 60% unreachable", traffic: pairTraffic,
		main: sometimes(0.6, reported(unreachableAfter, 2*time.Second))},
	{name: "pairs: 30% of the phones are off", traffic: pairTraffic,
		main: sometimes(0.3, always(neverReported))},
	{name: "pairs: reports take 8m", traffic: pairTraffic, reportDelay: 8 * time.Minute,
		main: always(response{reportDelay: 8 * time.Minute})},
	{name: "pairs: restart", traffic: pairTraffic, restarts: true},
	{name: "pairs: reports stop", traffic: pairTraffic, harm: lostReports,
		reportDelay: 5 * time.Minute, main: always(neverReported)},
	{name: "pairs: 503 to all", traffic: pairTraffic, harm: outage, main: always(unavailable)},
	{name: "pairs: 401 to all", traffic: pairTraffic, harm: outage, main: always(wrongPassword)},
	{name: "pairs: 70% fail, sender blamed", traffic: pairTraffic, harm: outage,
		main: sometimes(0.7, reported(senderBlockedAfter, 20*time.Second))},

	{name: "push: 70% dead tokens", traffic: pushTraffic, main: sometimes(0.7, always(deadToken))},
	{name: "push: 70% malformed tokens", traffic: pushTraffic, harm: outage,
		main: sometimes(0.7, always(invalidNumber))},
	{name: "push: 503 to all", traffic: pushTraffic, harm: outage, main: always(unavailable)},

	{name: "15 of 200 domains dead, with a backlog", batch: batch{size: 1000},
		receivers: receivers{count: 200, dead: 15}},
	{name: "20 of 200 domains dead", receivers: receivers{count: 200, dead: 20}},
	{name: "20 of 200 domains dead, and a restart", batch: batch{size: 1000}, restarts: true,
		receivers: receivers{count: 200, dead: 20}},
	{name: "3 of 8 domains dead", receivers: receivers{count: 8, dead: 3}},
	{name: "nightly batch, 3 of 60 time out", batch: batch{size: 60, isNightly: true},
		receivers: receivers{count: 60, affected: 3, fault: packetsDropped}},
	{name: "nightly batch, 15 of 200 time out", batch: batch{size: 1000, isNightly: true},
		receivers: receivers{count: 200, affected: 15, fault: neverResponds}},

	{name: "DNS down, 200 domains", harm: outage,
		receivers: receivers{count: 200, dead: 20, affected: 200, fault: noSuchHost}},
	{name: "DNS down, 8 domains", harm: outage,
		receivers: receivers{count: 8, dead: 3, affected: 8, fault: noSuchHost}},
	{name: "DNS down, and a restart", harm: outage, restarts: true,
		receivers: receivers{count: 200, affected: 200, fault: noSuchHost}},
	{name: "network down, 200 domains", harm: outage,
		receivers: receivers{count: 200, dead: 20, affected: 200, fault: packetsDropped}},
	{name: "network down, 4 domains", harm: outage,
		receivers: receivers{count: 4, affected: 4, fault: packetsDropped}},
	{name: "network down for a nightly batch", harm: outage, batch: batch{size: 60, isNightly: true},
		receivers: receivers{count: 60, affected: 60, fault: packetsDropped}},
	{name: "network down at night, and a restart", harm: outage, restarts: true,
		batch:     batch{size: 60, isNightly: true},
		receivers: receivers{count: 60, affected: 60, fault: packetsDropped}},
	{name: "no route to 140 of 200 domains", harm: outage,
		receivers: receivers{count: 200, affected: 140, fault: packetsDropped}},
	{name: "no route to 140 of 200, and a restart", harm: outage, restarts: true,
		receivers: receivers{count: 200, affected: 140, fault: packetsDropped}},
}
