package simulation

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

// This file turns a seed into the plan of a swarm: its limits, each account's features, and the
// messages.

// defaultTTL is delivery.default_ttl in a swarm. It is short, so that messages expire.
const defaultTTL = 15 * time.Second

// dailyQuota is the per_day of an account with featureQuota.
const dailyQuota = 70

// The accounts share these recipients and references.
var (
	phoneNumbers = numbered("+120220000%02d", 30)
	deviceTokens = numbered("device-token-of-person-%02d", 10)
	// The relay defers the "busy" addresses half of the time, and does not know the "gone" ones.
	emailAddresses = slices.Concat(
		numbered("person%d@example.org", 12), numbered("busy%d@example.org", 3), numbered("gone%d@example.org", 2))
	references = numbered("order-%d", 8)
)

func numbered(format string, count int) (names []string) {
	for i := range count {
		names = append(names, fmt.Sprintf(format, i))
	}
	return names
}

func isUnreliableAddress(address string) bool {
	return strings.HasPrefix(address, "busy") || strings.HasPrefix(address, "gone")
}

// route is a way to send a message. A route through a provider has the provider's name.
type route string

const (
	routeSMS      route = "sms"     // has delivery reports and replies
	routePrimary  route = "primary" // has delivery reports, and routeSpare as its fallback provider
	routeSpare    route = "spare"   // no message names it
	routeOnce     route = "once"    // has unknown_outcome: fail
	routeOwn      route = "own"     // has delivery reports, and takes each account's own token
	routeWhatsApp route = "meta"
	routePush     route = "push"
	routeEmail    route = "relay"

	routeEvent    route = "event"
	routeEndpoint route = "endpoint" // a webhook to an endpoint's ID
	routeURL      route = "url"      // a webhook to a URL
	routeArchive  route = "archive"
)

var (
	providerRoutes = []route{routeSMS, routePrimary, routeOnce, routeOwn, routeWhatsApp, routePush, routeEmail}
	allRoutes      = slices.Concat(providerRoutes, []route{routeEvent, routeEndpoint, routeURL, routeArchive})
)

func (r route) isProvider() bool { return r == routeSpare || slices.Contains(providerRoutes, r) }

func (r route) isWebhook() bool { return r == routeEvent || r == routeEndpoint || r == routeURL }

func (r route) isSMS() bool {
	return r.isProvider() && r != routeWhatsApp && r != routePush && r != routeEmail
}

func (r route) hasReports() bool {
	return r == routeSMS || r == routePrimary || r == routeOwn || r == routeWhatsApp
}

// feature is something that an account uses or meets, besides its routes, operations and
// responses.
type feature string

const (
	featureKeys        feature = "idempotency keys"
	featurePriorities  feature = "priorities"
	featureSendAt      feature = "send_at"
	featureTTL         feature = "ttl_seconds"
	featureFallbacks   feature = "fallback messages"
	featureCallbacks   feature = "the account's callback URL"
	featureCallbackURL feature = "callback_url"
	featureOrdered     feature = "ordered endpoints"
	featurePlatformKey feature = "a platform key"
	featureQuota       feature = "a small quota"
	featureSlow        feature = "slow responses"
	featureOddReports  feature = "early, late and repeated reports"
)

// featureChances gives the probability that an account has each feature. Those that hide other
// behavior are rare.
var featureChances = []struct {
	feature     feature
	probability float64
}{
	{featureKeys, 0.8}, {featurePriorities, 0.6}, {featureSendAt, 0.6}, {featureTTL, 0.6}, {featureFallbacks, 0.6},
	{featureCallbacks, 0.8}, {featureCallbackURL, 0.5}, {featureOrdered, 0.6}, {featurePlatformKey, 0.3},
	{featureQuota, 0.2}, {featureSlow, 0.5}, {featureOddReports, 0.6},
}

// swarmPlan is what a seed decides before the run.
type swarmPlan struct {
	accounts []*accountPlan

	// Small limits make queues and rare paths.
	maxAttempts      int // 0 means no limit
	breakerThreshold int
	providerRate     int // per second; 0 means no limit

	hasOutages bool
	// deletionPolicy is the --waiting with which the last account is deleted at the end, or empty
	// if the account stays.
	deletionPolicy string
}

func (p *swarmPlan) String() string {
	text := fmt.Sprintf("max_attempts %d, failure_threshold %d, per_second %d, outages %v, deletion %q",
		p.maxAttempts, p.breakerThreshold, p.providerRate, p.hasOutages, p.deletionPolicy)
	for _, account := range p.accounts {
		text += "\n" + account.String()
	}
	return text
}

// accountPlan is an account's subset of the features.
type accountPlan struct {
	name       string
	features   []feature
	routes     []route
	operations []operation
	failures   []response // what the stand-ins may do instead of accepting a message
}

func (a *accountPlan) has(f feature) bool { return slices.Contains(a.features, f) }

func (a *accountPlan) does(name string) bool {
	return slices.ContainsFunc(a.operations, func(o operation) bool { return o.name == name })
}

func (a *accountPlan) String() string {
	return fmt.Sprintf("%s has %q, sends by %v, does %q and meets %q",
		a.name, a.features, a.routes, a.operations, a.failures)
}

func newSwarmPlan(seed uint64) *swarmPlan {
	random := rand.New(rand.NewPCG(seed, 5))
	plan := &swarmPlan{
		maxAttempts:      pick(random, []int{0, 0, 2}),
		breakerThreshold: pick(random, []int{5, 5, 1}),
		providerRate:     pick(random, []int{0, 0, 0, 3}),
		hasOutages:       chance(random, 0.5),
		deletionPolicy:   pick(random, []string{"", "", "cancel", "send"}),
	}
	for _, letter := range []string{"a", "b", "c", "d"} {
		plan.accounts = append(plan.accounts, newAccountPlan(random, letter))
	}
	return plan
}

func newAccountPlan(random *rand.Rand, letter string) *accountPlan {
	a := &accountPlan{
		name:     pick(random, []string{"acme-", "shop-"}) + letter,
		routes:   append(subset(random, allRoutes, 0.4), pick(random, allRoutes)),
		failures: subset(random, singleFailures, 0.4),
	}
	for _, f := range featureChances {
		if chance(random, f.probability) {
			a.features = append(a.features, f.feature)
		}
	}
	for _, o := range allOperations {
		if chance(random, o.probability) {
			a.operations = append(a.operations, o)
		}
	}

	if a.has(featurePlatformKey) {
		a.name = platformPrefix + letter
	}
	return a
}

// submission is the body of POST /v1/messages.
type submission struct {
	Channel        string            `json:"channel"`
	Provider       route             `json:"provider,omitzero"`
	Type           string            `json:"type,omitzero"`
	To             any               `json:"to,omitzero"`
	CC             []string          `json:"cc,omitzero"`
	BCC            []string          `json:"bcc,omitzero"`
	Subject        string            `json:"subject,omitzero"`
	Body           string            `json:"body,omitzero"`
	Payload        map[string]string `json:"payload,omitzero"`
	Metadata       map[string]string `json:"metadata,omitzero"`
	ClientRef      string            `json:"client_ref,omitzero"`
	Priority       string            `json:"priority,omitzero"`
	CallbackURL    string            `json:"callback_url,omitzero"`
	TTLSeconds     int               `json:"ttl_seconds,omitzero"`
	SendAt         time.Time         `json:"send_at,omitzero"`
	Fallback       *submission       `json:"fallback,omitzero"`
	IdempotencyKey string            `json:"idempotency_key,omitzero"` // only in a batch
}

// plannedMessage is a message as its sender means it. It never changes once it is submitted.
type plannedMessage struct {
	// text is unique in a run. The stand-ins find it in the content, and the checker in the
	// metadata.
	text       string
	account    *accountPlan
	route      route
	recipients []string // empty unless the route is a provider
	fields     submission
	key        string // the idempotency key, if any
	isCampaign bool
	// hasLongUsedReference means that as many finished messages have its reference as a campaign has. Its
	// first request fails slowly, so that a cancellation misses it.
	hasLongUsedReference bool

	fallback *plannedMessage // nil if the message has none
	first    *plannedMessage // nil unless this is a fallback message

	submitted chan struct{} // closed when the sender has its response, or has given up
}

// submittedAs returns the message whose submission contains m.
func (m *plannedMessage) submittedAs() *plannedMessage {
	if m.first != nil {
		return m.first
	}
	return m
}

// recipientsOfPair returns the recipients of a message and of its fallback.
func (m *plannedMessage) recipientsOfPair() []string {
	first := m.submittedAs()
	if first.fallback == nil {
		return first.recipients
	}
	return slices.Concat(first.recipients, first.fallback.recipients)
}

func (m *plannedMessage) ttl() time.Duration {
	if m.fields.TTLSeconds == 0 {
		return defaultTTL
	}
	return time.Duration(m.fields.TTLSeconds) * time.Second
}

// planMessage returns the account's next message, with a random choice of the account's features.
func (a *swarmAccount) planMessage(random *rand.Rand, r route) *plannedMessage {
	a.messageCount++
	m := a.planContent(random, r, fmt.Sprint(a.name, "-", a.messageCount))
	m.submitted = make(chan struct{})
	m.fields.Metadata = map[string]string{"text": m.text}

	if a.has(featureKeys) {
		m.key = fmt.Sprint("key-", a.messageCount) // the other accounts use the same keys
	}
	if chance(random, 0.8) {
		m.fields.ClientRef = pick(random, references)
	}
	if a.has(featurePriorities) {
		m.fields.Priority = pick(random, []string{"critical", "high", "normal", "low"})
	}
	if a.has(featureCallbackURL) && r != routeEvent && chance(random, 0.5) {
		m.fields.CallbackURL = a.vendors.callbackURL(a.name + "/message")
	}
	if a.has(featureSendAt) && r != routeArchive && chance(random, 0.4) {
		delay := randomDuration(random, -time.Second, 6*time.Second)
		m.fields.SendAt = time.Now().Add(delay).Truncate(time.Millisecond)
	}
	if a.has(featureFallbacks) && r.isProvider() && chance(random, 0.6) {
		a.planFallback(random, m)
	}
	return m
}

func (a *swarmAccount) planFallback(random *rand.Rand, first *plannedMessage) {
	m := a.planContent(random, pick(random, providerRoutes), first.text+"-fallback")
	isToPhone := func(m *plannedMessage) bool { return strings.HasPrefix(m.recipients[0], "+") }
	if isToPhone(first) && isToPhone(m) && chance(random, 0.8) {
		m.recipients, m.fields.To = first.recipients, first.fields.To
	}

	m.first, first.fallback = first, m
	first.fields.Fallback = &m.fields
	first.fields.TTLSeconds = 2 + random.IntN(7)
}

// planContent returns a message with only the fields that a fallback message may have too.
func (a *swarmAccount) planContent(random *rand.Rand, r route, text string) *plannedMessage {
	m := &plannedMessage{text: text, account: a.accountPlan, route: r}
	webhook := submission{
		Channel: "webhook", Payload: map[string]string{"text": text}, TTLSeconds: int(defaultTTL.Seconds()),
	}

	switch r {
	case routeEvent:
		m.fields = webhook
		m.fields.Type = pick(random, []string{"order.paid", "user.created"})
	case routeEndpoint:
		m.fields = webhook
		m.fields.To = a.endpoint(random.IntN(endpointsPerAccount)).id
	case routeURL:
		m.fields = webhook
		m.fields.To = a.vendors.webhookURL(a.name, "url")
	case routeArchive:
		m.fields = submission{Channel: "archive", Body: text}
	case routeEmail:
		for _, i := range random.Perm(len(emailAddresses))[:pick(random, []int{1, 1, 3})] {
			m.recipients = append(m.recipients, emailAddresses[i])
		}
		m.fields = submission{Channel: "email", Provider: r, To: m.recipients, Subject: text, Body: text}
		if len(m.recipients) == 3 && chance(random, 0.7) {
			m.fields.To, m.fields.CC, m.fields.BCC = m.recipients[:1], m.recipients[1:2], m.recipients[2:]
		}
	case routePush:
		m.recipients = []string{pick(random, deviceTokens)}
		m.fields = submission{Channel: "http", Provider: r, To: m.recipients[0], Body: text}
	case routeWhatsApp:
		m.recipients = []string{pick(random, phoneNumbers)}
		m.fields = submission{Channel: "whatsapp", Provider: r, To: m.recipients[0], Body: text}
	default:
		m.recipients = []string{pick(random, phoneNumbers)}
		channel := pick(random, []string{"sms", "sms", "http"})
		m.fields = submission{Channel: channel, Provider: r, To: m.recipients[0], Body: text}
	}

	if a.has(featureTTL) && r != routeArchive && chance(random, 0.5) {
		m.fields.TTLSeconds = 1 + random.IntN(8)
	}
	return m
}
