//go:build system

package browser

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"forebay/appliance"
	"forebay/appliance/internal/monitor"
	"forebay/appliance/test/testenv/browsertest"
	"forebay/httpapi/admin"
	"forebay/web"
)

type jsonObject = map[string]any

// fakeNode serves the real status page with a fake backend that can report any state. The tests in
// appliance/test/acceptance verify the page against a real node.
type fakeNode struct {
	*httptest.Server
	token string

	mu     sync.Mutex // guards the fields below
	role   string     // the role that the token grants
	status jsonObject
	// history holds the rows that /history.json returns.
	history  []([]float64)
	down     bool
	requests []string // admin requests that change something or read a message's content
	// Closing disconnect ends all open status feeds.
	disconnect     chan struct{}
	statusChanged  chan struct{} // closed when the status changes
	messages       []jsonObject
	endpoints      []jsonObject
	messageContent jsonObject // returned as the content of every message
}

// sourceVersion is the release that this source is or will become. The README's images show it.
var sourceVersion = func() string {
	source, err := os.ReadFile("../../cmd/forebay/version.go")
	if err != nil {
		panic(err)
	}
	return string(regexp.MustCompile(`var version = "([\d.]+)`).FindSubmatch(source)[1])
}()

var historyColumns = []string{"accepted_rate", "rejected_rate", "p50", "p99", "backlog_critical", "backlog_high",
	"backlog_normal", "backlog_low",
	"stored_rate", "store_p99", "append_p99", "pressure", "memory", "oldest_age",
	"delivery_p99_critical", "delivery_p99_normal",
	"sent_email", "failed_email", "waiting_email", "sent_webhook", "failed_webhook",
	"waiting_webhook", "sent_whatsapp", "failed_whatsapp", "waiting_whatsapp"}

func newFakeNode(t *testing.T) *fakeNode {
	s := &fakeNode{token: "the-admin-token", role: admin.RoleAdmin, disconnect: make(chan struct{}),
		statusChanged: make(chan struct{})}
	s.messageContent = jsonObject{"subject": "Your order", "body": "It's on its way."}
	s.setStatus(healthyStatus(), true)
	mux := http.NewServeMux()
	mux.Handle("/", web.Handler())
	mux.HandleFunc("/events", s.handleEvents)
	mux.HandleFunc("/history.json", func(w http.ResponseWriter, r *http.Request) {
		s.mu.Lock()
		defer s.mu.Unlock()
		json.NewEncoder(w).
			Encode(jsonObject{"node": 1, "step_seconds": 5, "columns": historyColumns, "points": s.history})
	})
	mux.HandleFunc("/admin/v1/", s.handleAdmin)
	mux.HandleFunc("/login", s.handleLogin)
	s.Server = httptest.NewServer(mux)
	t.Cleanup(func() {
		s.goDown()
		s.CloseClientConnections()
		s.Close()
	})
	return s
}

func (s *fakeNode) handleEvents(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	isDown, disconnectCh := s.down, s.disconnect
	s.mu.Unlock()
	if isDown {
		http.Error(w, "", http.StatusBadGateway)
		return
	}
	w.Header().Set("Content-Type", "text/event-stream")
	fmt.Fprint(w, "retry: 300\n\n")
	ticker := time.NewTicker(time.Second) // a real node also sends its status once per second
	defer ticker.Stop()
	for {
		s.mu.Lock()
		s.status["at"] = time.Now().UTC()
		b, _ := json.Marshal(s.status)
		statusChanged := s.statusChanged
		s.mu.Unlock()
		fmt.Fprintf(w, "data: %s\n\n", b)
		w.(http.Flusher).Flush()
		select {
		case <-ticker.C:
		case <-statusChanged:
		case <-disconnectCh:
			return
		case <-r.Context().Done():
			return
		}
	}
}

// loggedIn reports whether a request carries this node's session cookie. Cookies are shared across
// ports, so the browser may also send the cookie of another test's node.
func (s *fakeNode) loggedIn(r *http.Request) bool {
	session, err := r.Cookie("session")
	return err == nil && session.Value == s.sessionID()
}

func (s *fakeNode) sessionID() string { return url.QueryEscape(s.URL) }

// handleLogin reports (GET), creates (POST) or ends (DELETE) a session.
func (s *fakeNode) handleLogin(w http.ResponseWriter, r *http.Request) {
	_, password, _ := r.BasicAuth()
	cookie := &http.Cookie{Name: "session", Value: s.sessionID(), HttpOnly: true, SameSite: http.SameSiteStrictMode}
	switch {
	case r.Method == http.MethodGet:
		json.NewEncoder(w).Encode(jsonObject{"logged_in": s.loggedIn(r), "admin": s.loggedIn(r)})
		return
	case r.Method == http.MethodDelete:
		cookie.MaxAge = -1
	case r.Header.Get("Authorization") != "Bearer "+s.token && password != s.token:
		w.WriteHeader(http.StatusUnauthorized)
		fmt.Fprint(w, `{"code":"unauthenticated","detail":"a valid token is required"}`)
		return
	}
	http.SetCookie(w, cookie)
	w.WriteHeader(http.StatusNoContent)
}

func (s *fakeNode) handleAdmin(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "application/json")
	if !s.loggedIn(r) {
		w.WriteHeader(http.StatusUnauthorized)
		fmt.Fprint(w, `{"code":"unauthenticated","detail":"a valid token is required"}`)
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	path := strings.TrimPrefix(r.URL.Path, "/admin/v1")
	switch {
	case s.down:
		w.WriteHeader(http.StatusBadGateway)
		fmt.Fprint(w, `{"code":"unavailable","detail":"the node is restarting"}`)
	case r.Method != http.MethodGet:
		var body any
		json.NewDecoder(r.Body).Decode(&body)
		text, _ := json.Marshal(body)
		s.requests = append(s.requests, r.Method+" "+path+" "+string(text))
		json.NewEncoder(w).Encode(jsonObject{"id": messageID(0)}) // the copy, if this is a resend
	case strings.HasSuffix(path, "/suppressions"):
		fmt.Fprint(w, `{"data":[]}`)
	case path == "/operations":
		var routes []string
		for _, op := range appliance.Operations() {
			if op.Allows(s.role) {
				routes = append(routes, op.Route)
			}
		}
		json.NewEncoder(w).Encode(jsonObject{"data": routes})
	case path == "/messages":
		json.NewEncoder(w).Encode(s.searchMessages(r.URL.Query()))
	case strings.HasSuffix(path, "/content"):
		s.requests = append(s.requests, "GET "+path)
		json.NewEncoder(w).Encode(s.messageContent)
	case strings.HasPrefix(path, "/messages/"):
		for _, m := range s.messages {
			if m["id"] == strings.TrimPrefix(path, "/messages/") {
				json.NewEncoder(w).Encode(m)
				return
			}
		}
		w.WriteHeader(http.StatusNotFound)
		fmt.Fprint(w, `{"code":"not_found"}`)
	case path == "/audit-log":
		json.NewEncoder(w).Encode(jsonObject{"data": []jsonObject{
			{"time": timeAgo(0), "node": 1, "actor": "anna", "remote": "10.0.0.7", "code": "forbidden",
				"request": "DELETE /admin/v1/accounts/acme", "action": "delete account acme"},
			{"time": timeAgo(time.Hour), "node": 2, "actor": "bob",
				"request": "GET /admin/v1/messages", "action": "list messages"}}})
	case path == "/account-activity":
		json.NewEncoder(w).Encode(jsonObject{"data": sampleAccounts(r.FormValue("search"))})
	case path == "/endpoints":
		json.NewEncoder(w).Encode(jsonObject{"data": s.endpoints})
	default:
		json.NewEncoder(w).Encode(s.status)
	}
}

// searchMessages implements GET /messages with the filters that the page uses. s.mu must be held.
func (s *fakeNode) searchMessages(q url.Values) jsonObject {
	matchingMessages := []jsonObject{}
	limit, _ := strconv.Atoi(q.Get("limit"))
	for _, m := range s.messages {
		matches := q.Get("cursor") == "" || fmt.Sprint(m["id"]) < q.Get("cursor")
		for _, name := range []string{"account", "status", "channel", "to", "client_ref"} {
			matches = matches && (!q.Has(name) || m[name] == q.Get(name))
		}
		matches = matches && (!q.Has("endpoint") || m["to"] == q.Get("endpoint")) &&
			strings.Contains(fmt.Sprint(m["client_ref"], " ", m["to"]), q.Get("contains")) &&
			(q.Get("callbacks") != "false" || m["callback"] != true)
		if matches {
			matchingMessages = append(matchingMessages, m)
		}
	}
	if len(matchingMessages) <= limit {
		return jsonObject{"data": matchingMessages, "has_more": false}
	}
	return jsonObject{
		"data": matchingMessages[:limit], "has_more": true, "next_cursor": matchingMessages[limit-1]["id"],
	}
}

// setStatus changes the status that the feed sends. If withHistory is set, it also generates a
// matching hour of chart data.
func (s *fakeNode) setStatus(status jsonObject, withHistory bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.status, s.history = status, nil
	close(s.statusChanged)
	s.statusChanged = make(chan struct{})
	if !withHistory {
		return
	}
	intake, wal := status["intake"].(jsonObject), status["wal"].(jsonObject)
	now := time.Now().Unix() / 5 * 5
	storeDown := status["store"].(jsonObject)["up"] == false
	for i := range 719 {
		t, x := float64(now-int64(719-i)*5), float64(i)
		rateFactor := 1 + .18*math.Sin(x/47) + .07*math.Sin(x/6.1) + .05*math.Sin(x*1.7)
		acceptedRate := toFloat(intake["rate"]) * rateFactor
		backlogFraction := 0.0 // the backlog at time t, as a fraction of the backlog in status
		storedRate := acceptedRate
		if storeDown && i > 640 {
			backlogFraction, storedRate = (x-640)/79, 0
		} else if !storeDown {
			backlogFraction = math.Max(0, .3+.7*math.Sin(x/31))
		}
		backlogFor := func(priority string) float64 {
			return math.Round(toFloat(wal["backlog"].(jsonObject)[priority]) * backlogFraction)
		}
		s.history = append(s.history,
			[]float64{t, acceptedRate, toFloat(intake["rejected_rate"]) * backlogFraction, .0016 * rateFactor,
				.0065 * rateFactor * (1 + .6*math.Max(0, math.Sin(x/13))),
				backlogFor("critical"), backlogFor("high"), backlogFor("normal"), backlogFor("low"),
				storedRate, .012, .004,
				.1 + .6*backlogFraction*toFloat(status["_pressure"]), .31 + .03*math.Sin(x/80), 1})
		s.history[i] = append(s.history[i], deliveryHistory(status, x)...)
	}
}

// setMessages replaces the messages that the admin API returns.
func (s *fakeNode) setMessages(messages []jsonObject) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.messages = messages
}

func toFloat(v any) float64 {
	switch v := v.(type) {
	case int:
		return float64(v)
	case float64:
		return v
	}
	return 0
}

// goDown disconnects all feeds, and makes the feed and the admin API respond with 502 until
// comeBackOnline is called.
func (s *fakeNode) goDown() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.down {
		s.down = true
		close(s.disconnect)
	}
}

func (s *fakeNode) comeBackOnline() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.down, s.disconnect = false, make(chan struct{})
}

// recordedRequests returns the recorded admin requests, each as "METHOD PATH BODY".
func (s *fakeNode) recordedRequests() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return append([]string(nil), s.requests...)
}

func timeAgo(d time.Duration) time.Time { return time.Now().Add(-d).UTC() }

// healthyStatus returns the status of a busy node in a healthy cluster of three nodes. The key
// "_pressure" is not part of a real status. It scales the pressure values that setStatus generates
// for the charts.
func healthyStatus() jsonObject {
	return jsonObject{
		"node": 1, "version": sourceVersion, "at": time.Now().UTC(), "uptime_seconds": 270000, "health": "ready",
		"_pressure": .2, "api_url": "http://:8080",
		"deliveries": sampleDeliveries(),
		"webhooks":   jsonObject{"endpoints": 3412, "failing": 9, "disabled": 3, "newly_failing": 3},
		"pressure": jsonObject{
			"level": "normal", "since": timeAgo(70 * time.Hour),
			"signals": []jsonObject{
				pressureSignal("memory", "normal", .31), pressureSignal("backlog", "normal", .04),
				pressureSignal("disk", "normal", .03), pressureSignal("connections", "normal", .02),
			},
		},
		"intake": jsonObject{"rate": 1284.6, "accepted_total": 341_928_113, "rejected": jsonObject{
			"rate_limited": 18213, "invalid": 412, "unauthenticated": 37,
		}, "rejected_rate": 0.02, "error_rate": 0.0,
			"latency": jsonObject{"p50": .0016, "p90": .0031, "p99": .0068}},
		"wal": jsonObject{"last_seq": 341_928_113, "backlog": jsonObject{
			"critical": 2, "high": 61, "normal": 204, "low": 18,
		}, "oldest_age_seconds": .2, "disk_bytes": 48 << 20, "disk_limit_bytes": 10 << 30,
			"free_bytes": 212 << 30, "min_free_bytes": 1 << 30, "capacity": 50000, "backpressure": false, "full": false,
			"append_latency": jsonObject{"p50": .0009, "p90": .002, "p99": .0041}},
		"store": jsonObject{
			"kind": "postgres", "up": true, "rate": 1281.2, "batch_size": 214,
			"latency": jsonObject{"p50": .0058, "p90": .009, "p99": .014},
			"pool":    jsonObject{"acquired": 3, "idle": 9, "opening": 0, "max": 200},
		},
		"channels": []jsonObject{
			{"name": "email", "channel": "email", "rate": 241.0, "breaker": "closed", "queued": 3, "in_flight": 2,
				"deferred": 0, "sent": 812_344, "failed": 1197},
			{"name": "webhook", "rate": 888.0, "breaker": "closed", "queued": 11, "in_flight": 8, "deferred": 12,
				"sent": 2_112_002, "failed": 4031},
			{"name": "whatsapp", "rate": 153.0, "breaker": "closed", "queued": 6, "in_flight": 6, "deferred": 0,
				"sent": 5_403_117, "failed": 960}},
		"breakers": []jsonObject{
			{"name": "webhook", "state": "closed"},
			{"name": "email", "state": "closed", "failures": 0, "generation": 4},
			{"name": "whatsapp", "state": "closed", "failures": 0, "generation": 2},
			{"name": "webhook:hooks.example.com", "state": "closed", "failures": 1, "generation": 9},
		},
		"limiter": jsonObject{"mode": "distributed", "leases": 214, "commands_per_second": 11.2, "limited": 18213,
			"top_accounts": []jsonObject{
				{"account": "northwind", "plan": "enterprise", "rate": 7420, "limit": 10000},
				{"account": "acme", "plan": "premium", "rate": 934, "limit": 1000},
				{"account": "initech", "plan": "basic", "rate": 61, "limit": 100}}},
		"raft": jsonObject{"role": "leader", "term": 14, "leader": 1, "members": []jsonObject{
			raftMember(1, "leader", 1284.6, 285, 48), raftMember(2, "voter", 1301.2, 301, 61),
			raftMember(3, "voter", 1266.9, 254, 44)}},
		"memory": jsonObject{"used_bytes": 612 << 20, "limit_bytes": 2 << 30},
		"config": jsonObject{"version": 12, "loaded_at": timeAgo(26 * time.Hour), "history": []jsonObject{
			{"version": 12, "at": timeAgo(26 * time.Hour), "actor": "uid=0(root)", "source": "reload",
				"outcome": "applied", "changed": []string{"buffer.batch_size"}},
			{"version": 11, "at": timeAgo(75 * time.Hour), "actor": "uid=0(root)", "source": "start",
				"outcome": "applied", "changed": []string{"rate_limiting.plans.premium.burst"}}}},
	}
}

func raftMember(node int, role string, rate float64, backlog, unsent int) jsonObject {
	return jsonObject{"node": node, "address": fmt.Sprintf("10.0.0.%d:7000", node), "role": role,
		"reachable": true, "lag": 0,
		"summary": jsonObject{"version": sourceVersion, "uptime_seconds": 270000, "health": "ready", "rate": rate,
			"backlog": backlog, "unsent": unsent, "alerts": 0}}
}

func newNodeStatus() jsonObject {
	s := healthyStatus()
	s["uptime_seconds"] = 12
	s["deliveries"] = jsonObject{"total": monitor.ChannelDeliveries{}, "channels": []any{}}
	s["intake"] = jsonObject{"rate": 0, "accepted_total": 0, "rejected": jsonObject{}, "rejected_rate": 0,
		"error_rate": 0, "latency": jsonObject{"p50": 0, "p90": 0, "p99": 0}}
	s["wal"].(jsonObject)["backlog"], s["wal"].(jsonObject)["oldest_age_seconds"] = jsonObject{
		"critical": 0, "high": 0, "normal": 0, "low": 0,
	}, 0
	s["wal"].(jsonObject)["last_seq"] = 0
	s["store"] = jsonObject{
		"kind": "embedded", "up": true, "rate": 0, "batch_size": 0, "latency": jsonObject{"p50": 0, "p90": 0, "p99": 0},
	}
	s["raft"] = jsonObject{
		"role": "leader", "term": 2, "leader": 1, "members": []jsonObject{{"node": 1, "address": "", "role": "leader"}},
	}
	s["config"] = jsonObject{"version": 1, "loaded_at": timeAgo(12 * time.Second)}
	s["webhooks"] = jsonObject{"endpoints": 0, "failing": 0, "disabled": 0, "newly_failing": 0}
	for _, section := range []string{"channels", "breakers", "limiter", "pressure"} {
		delete(s, section)
	}
	return s
}

func pressureSignal(name, level string, value float64) jsonObject {
	return jsonObject{"name": name, "level": level, "value": value}
}

func alert(name, subject, severity, summary, remediation string, since time.Duration) jsonObject {
	return jsonObject{"name": name, "subject": subject, "severity": severity, "since": timeAgo(since),
		"summary": summary, "remediation": remediation}
}

func databaseDownStatus() jsonObject {
	s := healthyStatus()
	s["health"], s["_pressure"] = "degraded", .8
	s["deliveries"].(jsonObject)["uncounted"] = []string{"the database"}
	s["wal"].(jsonObject)["backlog"] = jsonObject{"critical": 1204, "high": 96_310, "normal": 1_310_882, "low": 99_104}
	s["wal"].(jsonObject)["oldest_age_seconds"], s["wal"].(jsonObject)["backpressure"], s["wal"].(jsonObject)["disk_bytes"] = 395.0, true, 2<<30
	s["store"] = jsonObject{
		"kind": "postgres", "up": false, "rate": 0, "batch_size": 214, "down_since": timeAgo(6 * time.Minute),
		"detail": "connection refused", "latency": jsonObject{"p50": 0, "p90": 0, "p99": 0},
		"pool": jsonObject{"acquired": 0, "idle": 0, "opening": 1, "max": 200},
	}
	s["pressure"] = jsonObject{
		"level": "elevated", "since": timeAgo(5 * time.Minute),
		"signals": []jsonObject{
			pressureSignal("backlog", "elevated", 10.15), pressureSignal("memory", "normal", .44),
			pressureSignal("wal", "normal", .2), pressureSignal("connections", "normal", .02),
		},
	}
	s["alerts"] = []jsonObject{
		alert("messages_waiting", "database", "critical", "The database is not responding: connection refused.",
			"Bring the database back (`forebay config show` prints its address). Forebay reconnects automatically. "+
				"Until then, messages are buffered in the WAL, which will be full in about 26 minutes at this rate.",
			6*time.Minute),
		alert("disk", "node 1", "warning",
			"The WAL's size is at 72 % of its limit: 7GiB of 10GiB (buffer.max_disk_bytes). "+
				"No requests are being rejected yet.",
			"Check the database first, because the WAL drains only as fast as the database stores messages.",
			5*time.Minute)}
	return s
}

func memberUnreachableStatus() jsonObject {
	s := healthyStatus()
	s["health"] = "degraded"
	s["raft"].(jsonObject)["members"].([]jsonObject)[1]["reachable"] = false
	s["raft"].(jsonObject)["members"].([]jsonObject)[1]["queues"] = []jsonObject{{"owner": 3, "waiting": 413}}
	s["breakers"].([]jsonObject)[3] = jsonObject{
		"name": "webhook:hooks.example.com", "state": "open", "open_on": []int{1}, "since": timeAgo(80 * time.Second),
		"failures": 5, "generation": 10, "reason": "timeout after 15 s", "next_probe": time.Now().Add(20 * time.Second),
	}
	s["channels"].([]jsonObject)[1]["breaker"], s["channels"].([]jsonObject)[1]["deferred"] = "open", 840
	s["alerts"] = []jsonObject{
		alert("cluster_degraded", "node 2", "warning", "Node 2 (10.0.0.2:7000) is unreachable.",
			"Start the node or repair the network; it catches up automatically. If the node is permanently lost, "+
				"run `forebay cluster remove 2`.", 2*time.Minute),
		alert("channel_stopped", "email", "warning",
			"The SMTP relay is unreachable from node 1, "+
				"so its circuit breaker is open and its messages stay queued: dial tcp 10.0.0.25:587: connect: "+
				"connection refused.",
			"Check that the service is up, then check the proxy, the firewall and the credentials. Forebay probes the "+
				"service automatically. To retry immediately, run `forebay breaker auto email`.", 80*time.Second),
		alert("channel_stopped", "whatsapp", "warning",
			"WhatsApp is unreachable from node 1, "+
				"so its circuit breaker is open and its messages stay queued: lookup graph.facebook.com: no such host.",
			"Check that the service is up, then check the proxy, the firewall and the credentials. Forebay probes the "+
				"service automatically. To retry immediately, run `forebay breaker auto whatsapp`.", 70*time.Second)}
	return s
}

func statusWithGrowingBacklog() jsonObject {
	s := healthyStatus()
	s["health"], s["_pressure"] = "degraded", 1.5
	s["memory"].(jsonObject)["used_bytes"] = 1700 << 20
	s["intake"].(jsonObject)["rate"], s["intake"].(jsonObject)["rejected_rate"] = 10480.0, 212.0
	s["intake"].(jsonObject)["rejected"].(jsonObject)["overloaded"] = 91233
	s["store"].(jsonObject)["rate"], s["store"].(jsonObject)["latency"] = 4120.0,
		jsonObject{"p50": .42, "p90": .7, "p99": 1.3}
	s["wal"].(jsonObject)["backlog"] = jsonObject{"critical": 12, "high": 2410, "normal": 48_201, "low": 31_770}
	s["wal"].(jsonObject)["oldest_age_seconds"], s["wal"].(jsonObject)["backpressure"] = 71.0, true
	s["pressure"] = jsonObject{
		"level": "high", "since": timeAgo(time.Minute),
		"signals": []jsonObject{
			pressureSignal("memory", "high", .88), pressureSignal("backlog", "elevated", 1.65),
			pressureSignal("store", "elevated", .91), pressureSignal("disk", "normal", .2),
		},
	}
	s["intake"].(jsonObject)["error_rate"] = .021
	s["alerts"] = []jsonObject{
		alert("memory", "", "warning",
			"Memory usage is at 88% of its limit: 1802MiB of 2048MiB (memory.limit). "+
				"Low-priority submissions and requests for message lists are being rejected.",
			"Lower buffer.capacity, or raise memory.limit.", time.Minute),
		alert("error_rate", "", "critical", "2.1% of submissions are failing with a 5xx response (threshold 1.0%).",
			"Run `forebay status` and see which problem code is increasing under “rejected”. "+
				"For overloaded or storage_full, follow the other active alerts. For unavailable, "+
				"check the logs (`journalctl -u forebay -p warning`).", 50*time.Second),
		alert("messages_waiting", "database", "warning",
			"The oldest message has been waiting in the WAL for 71 s (threshold 60 s). Delivery is delayed, "+
				"but nothing is lost.",
			"Messages are arriving faster than the database stores them. Check the store's batch latency in `forebay "+
				"status`, then raise buffer.batch_size or give the database more resources.", 20*time.Second)}
	return s
}

// openAndLogIn opens a path of the fake node's status page and logs in.
func openAndLogIn(t *testing.T, ctx context.Context, s *fakeNode, path string) {
	t.Helper()
	runActions(t, ctx, emulateScreen(1280, 900, "light"), browsertest.Navigate(s.URL+path))
	runActions(t, ctx, chromedp.Click("#login"), chromedp.SendKeys("#token", s.token+kb.Enter))
	waitForText(t, ctx, "#login", "Log out")
}

// clickAndConfirm clicks a button, confirms the dialog, and checks that the node received
// wantRequest.
func clickAndConfirm(t *testing.T, ctx context.Context, s *fakeNode, button, wantRequest string) {
	t.Helper()
	evaluateJS[bool](t, ctx, `(document.getElementById("toast").textContent = "", true)`)
	runActions(t, ctx, chromedp.Click(chromedp.CSS(button)), chromedp.WaitVisible("#confirm-yes"),
		chromedp.Click("#confirm-yes"))
	waitFor(t, ctx, `document.getElementById("toast").textContent !== ""`)
	if requests := s.recordedRequests(); !slices.Contains(requests, wantRequest) {
		t.Errorf("got admin requests %v, want %s", requests, wantRequest)
	}
}

// openView follows a link in the navigation bar.
func openView(t *testing.T, ctx context.Context, href string) {
	t.Helper()
	runActions(t, ctx, chromedp.Click(chromedp.CSS(`nav a[href="`+href+`"]`)))
	// The view's charts are drawn in the next frame, when they have a size.
	waitFor(t, ctx, `[...document.querySelectorAll(".plot")].every(
		(plot) => !plot.checkVisibility() || plot.childElementCount > 0)`)
}
