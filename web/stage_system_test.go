//go:build system

package web_test

import (
	"encoding/json"
	"fmt"
	"math"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/httpapi/admin"
	"forebay/web"
)

// object is JSON as the appliance sends it.
type object = map[string]any

// stage plays an appliance in any state for the page. That its words are those
// of a real one, the tests of appliance show.
type stage struct {
	*httptest.Server
	token string

	mu        sync.Mutex // guards what follows
	role      string     // of the token
	status    object
	hour      []([]float64)
	gone      bool
	calls     []string // of /admin/v1 that change something
	cut       chan struct{}
	news      chan struct{} // closed when another status is played
	messages  []object
	endpoints []object
	content   object // of every message
}

var columns = []string{"accepted_rate", "rejected_rate", "p50", "p99", "backlog_critical", "backlog_high", "backlog_normal", "backlog_low",
	"stored_rate", "store_p99", "append_p99", "pressure", "memory", "oldest_age", "delivered_rate"}

func newStage(t *testing.T) *stage {
	s := &stage{token: "the-admin-token", role: admin.RoleAdmin, cut: make(chan struct{}), news: make(chan struct{})}
	s.content = object{"subject": "Your order", "body": "It's on its way."}
	s.play(healthy(), true)
	mux := http.NewServeMux()
	mux.Handle("/", web.Handler())
	mux.HandleFunc("/events", s.events)
	mux.HandleFunc("/history.json", func(w http.ResponseWriter, r *http.Request) {
		s.mu.Lock()
		defer s.mu.Unlock()
		json.NewEncoder(w).Encode(object{"node": 1, "step_seconds": 5, "columns": columns, "points": s.hour})
	})
	mux.HandleFunc("/admin/v1/", s.admin)
	mux.HandleFunc("/login", s.login)
	s.Server = httptest.NewServer(mux)
	t.Cleanup(func() {
		s.vanish()
		s.CloseClientConnections()
		s.Close()
	})
	return s
}

func (s *stage) events(w http.ResponseWriter, r *http.Request) {
	s.mu.Lock()
	gone, cut := s.gone, s.cut
	s.mu.Unlock()
	if gone {
		http.Error(w, "", http.StatusBadGateway)
		return
	}
	w.Header().Set("Content-Type", "text/event-stream")
	fmt.Fprint(w, "retry: 300\n\n")
	tick := time.NewTicker(time.Second) // as the appliance
	defer tick.Stop()
	for {
		s.mu.Lock()
		s.status["at"] = time.Now().UTC()
		b, _ := json.Marshal(s.status)
		news := s.news
		s.mu.Unlock()
		fmt.Fprintf(w, "data: %s\n\n", b)
		w.(http.Flusher).Flush()
		select {
		case <-tick.C:
		case <-news:
		case <-cut:
			return
		case <-r.Context().Done():
			return
		}
	}
}

// loggedIn reports whether a request has this stage's session. The browser has those of others, too: to
// it, all ports are one site.
func (s *stage) loggedIn(r *http.Request) bool {
	session, err := r.Cookie("session")
	return err == nil && session.Value == s.session()
}

func (s *stage) session() string { return url.QueryEscape(s.URL) }

// login gives who shows the token a session.
func (s *stage) login(w http.ResponseWriter, r *http.Request) {
	_, password, _ := r.BasicAuth()
	cookie := &http.Cookie{Name: "session", Value: s.session(), HttpOnly: true, SameSite: http.SameSiteStrictMode}
	switch {
	case r.Method == http.MethodGet:
		json.NewEncoder(w).Encode(object{"admin": s.loggedIn(r)})
		return
	case r.Method == http.MethodDelete:
		cookie.MaxAge = -1
	case r.Header.Get("Authorization") != "Bearer "+s.token && password != s.token:
		w.WriteHeader(http.StatusUnauthorized)
		fmt.Fprint(w, `{"code":"unauthenticated","detail":"show the admin token"}`)
		return
	}
	http.SetCookie(w, cookie)
	w.WriteHeader(http.StatusNoContent)
}

func (s *stage) admin(w http.ResponseWriter, r *http.Request) {
	w.Header().Set("Content-Type", "application/json")
	if !s.loggedIn(r) {
		w.WriteHeader(http.StatusUnauthorized)
		fmt.Fprint(w, `{"code":"unauthenticated","detail":"show the admin token"}`)
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	path := strings.TrimPrefix(r.URL.Path, "/admin/v1")
	switch {
	case s.gone:
		w.WriteHeader(http.StatusBadGateway)
		fmt.Fprint(w, `{"code":"unavailable","detail":"it restarts"}`)
	case r.Method != http.MethodGet:
		var body any
		json.NewDecoder(r.Body).Decode(&body)
		text, _ := json.Marshal(body)
		s.calls = append(s.calls, r.Method+" "+path+" "+string(text))
		fmt.Fprint(w, `{}`)
	case path == "/operations":
		var routes []string
		for _, op := range appliance.Operations() {
			if op.Allows(s.role) {
				routes = append(routes, op.Route)
			}
		}
		json.NewEncoder(w).Encode(object{"data": routes})
	case path == "/messages":
		json.NewEncoder(w).Encode(s.find(r.URL.Query()))
	case strings.HasSuffix(path, "/content"):
		s.calls = append(s.calls, "GET "+path)
		json.NewEncoder(w).Encode(s.content)
	case strings.HasPrefix(path, "/messages/"):
		for _, m := range s.messages {
			if m["id"] == strings.TrimPrefix(path, "/messages/") {
				json.NewEncoder(w).Encode(m)
				return
			}
		}
		w.WriteHeader(http.StatusNotFound)
		fmt.Fprint(w, `{"code":"not_found"}`)
	case path == "/record":
		json.NewEncoder(w).Encode(object{"data": []object{
			{"time": ago(0), "node": 1, "actor": "anna", "remote": "10.0.0.7", "code": "forbidden",
				"request": "DELETE /admin/v1/accounts/acme", "action": "delete account acme"},
			{"time": ago(time.Hour), "node": 2, "actor": "bob",
				"request": "GET /admin/v1/messages", "action": "list messages"}}})
	case path == "/endpoints":
		json.NewEncoder(w).Encode(object{"data": s.endpoints})
	default:
		json.NewEncoder(w).Encode(s.status)
	}
}

// find is GET /messages, with the filters that the page uses.
func (s *stage) find(q url.Values) object {
	found := []object{}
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
			found = append(found, m)
		}
	}
	if len(found) <= limit {
		return object{"data": found, "has_more": false}
	}
	return object{"data": found[:limit], "has_more": true, "next_cursor": found[limit-1]["id"]}
}

// play shows a status from now on, with a made-up hour behind it.
func (s *stage) play(status object, past bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.status, s.hour = status, nil
	close(s.news)
	s.news = make(chan struct{})
	if !past {
		return
	}
	intake, log := status["intake"].(object), status["wal"].(object)
	now := time.Now().Unix() / 5 * 5
	down := status["store"].(object)["up"] == false
	for i := range 719 {
		t, x := float64(now-int64(719-i)*5), float64(i)
		wave := 1 + .18*math.Sin(x/47) + .07*math.Sin(x/6.1) + .05*math.Sin(x*1.7)
		in := number(intake["rate"]) * wave
		share := 0.0 // of the backlog that there is by now
		stored := in
		if down && i > 640 {
			share, stored = (x-640)/79, 0
		} else if !down {
			share = math.Max(0, .3+.7*math.Sin(x/31))
		}
		lane := func(n string) float64 { return math.Round(number(log["backlog"].(object)[n]) * share) }
		s.hour = append(s.hour, []float64{t, in, number(intake["rejected_rate"]) * share, .0016 * wave, .0065 * wave * (1 + .6*math.Max(0, math.Sin(x/13))),
			lane("critical"), lane("high"), lane("normal"), lane("low"), stored, .012, .004, .1 + .6*share*number(status["_pressure"]), .31 + .03*math.Sin(x/80), 1, in / 20})
	}
}

// hold has these messages listed from now on.
func (s *stage) hold(messages []object) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.messages = messages
}

func number(v any) float64 {
	switch v := v.(type) {
	case int:
		return float64(v)
	case float64:
		return v
	}
	return 0
}

// vanish cuts every viewer off and answers none; appear answers again.
func (s *stage) vanish() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.gone {
		s.gone = true
		close(s.cut)
	}
}

func (s *stage) appear() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.gone, s.cut = false, make(chan struct{})
}

func (s *stage) changes() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return append([]string(nil), s.calls...)
}

func ago(d time.Duration) time.Time { return time.Now().Add(-d).UTC() }

func healthy() object {
	return object{
		"node": 1, "version": "1.4.0", "at": time.Now().UTC(), "uptime_seconds": 270000, "health": "ready", "_pressure": .2, "api_url": "http://:8080",
		"webhooks": object{"endpoints": 3412, "failing": 9, "disabled": 3, "newly_failing": 3, "attempted_urls": 412, "successful_urls": 410},
		"pressure": object{"level": "normal", "since": ago(70 * time.Hour), "signals": []object{signal("memory", "normal", .31), signal("backlog", "normal", .04), signal("disk", "normal", .03), signal("connections", "normal", .02)}},
		"intake": object{"rate": 1284.6, "accepted_total": 341_928_113, "rejected": object{"rate_limited": 18213, "invalid": 412, "unauthenticated": 37}, "rejected_rate": 0.02, "error_rate": 0.0,
			"latency": object{"p50": .0016, "p90": .0031, "p99": .0068}},
		"wal": object{"last_seq": 341_928_113, "backlog": object{"critical": 2, "high": 61, "normal": 204, "low": 18}, "oldest_age_seconds": .2, "disk_bytes": 48 << 20, "disk_limit_bytes": 10 << 30,
			"free_bytes": 212 << 30, "min_free_bytes": 1 << 30, "capacity": 50000, "backpressure": false, "full": false, "append_latency": object{"p50": .0009, "p90": .002, "p99": .0041}},
		"store": object{"kind": "postgres", "up": true, "rate": 1281.2, "batch_size": 214, "latency": object{"p50": .0058, "p90": .009, "p99": .014}, "pool": object{"acquired": 3, "idle": 9, "opening": 0, "max": 200}},
		"channels": []object{
			{"name": "email", "rate": 24.1, "breaker": "closed", "queued": 3, "in_flight": 2, "deferred": 0, "sent": 812_344, "failed": 112},
			{"name": "webhook", "rate": 38.8, "breaker": "closed", "queued": 11, "in_flight": 8, "deferred": 12, "sent": 2_112_002, "failed": 4031},
			{"name": "whatsapp", "rate": 61.3, "breaker": "closed", "queued": 6, "in_flight": 6, "deferred": 0, "sent": 5_403_117, "failed": 960}},
		"breakers": []object{{"name": "webhook", "state": "closed"}, {"name": "email", "state": "closed", "failures": 0, "generation": 4}, {"name": "whatsapp", "state": "closed", "failures": 0, "generation": 2}, {"name": "webhook:hooks.example.com", "state": "closed", "failures": 1, "generation": 9}},
		"limiter": object{"mode": "distributed", "leases": 214, "commands_per_second": 11.2, "limited": 18213, "top_accounts": []object{
			{"account": "northwind", "plan": "enterprise", "rate": 7420, "limit": 10000}, {"account": "acme", "plan": "premium", "rate": 934, "limit": 1000}, {"account": "initech", "plan": "basic", "rate": 61, "limit": 100}}},
		"raft": object{"role": "leader", "term": 14, "leader": 1, "members": []object{
			member(1, "leader", 1284.6, 285, 48), member(2, "voter", 1301.2, 301, 61), member(3, "voter", 1266.9, 254, 44)}},
		"memory": object{"used_bytes": 612 << 20, "limit_bytes": 2 << 30},
		"config": object{"version": 12, "loaded_at": ago(26 * time.Hour), "history": []object{
			{"version": 12, "at": ago(26 * time.Hour), "actor": "uid=0(root)", "source": "reload", "outcome": "applied", "changed": []string{"buffer.batch_size"}},
			{"version": 11, "at": ago(75 * time.Hour), "actor": "uid=0(root)", "source": "start", "outcome": "applied", "changed": []string{"rate_limiting.plans.premium.burst"}}}},
	}
}

func member(node int, role string, rate float64, backlog, unsent int) object {
	return object{"node": node, "address": fmt.Sprintf("10.0.0.%d:7000", node), "role": role, "reachable": true, "lag": 0,
		"summary": object{"version": "1.4.0", "uptime_seconds": 270000, "health": "ready", "rate": rate, "backlog": backlog, "unsent": unsent, "alerts": 0}}
}

func empty() object {
	s := healthy()
	s["uptime_seconds"] = 12
	s["intake"] = object{"rate": 0, "accepted_total": 0, "rejected": object{}, "rejected_rate": 0, "error_rate": 0, "latency": object{"p50": 0, "p90": 0, "p99": 0}}
	s["wal"].(object)["backlog"], s["wal"].(object)["oldest_age_seconds"] = object{"critical": 0, "high": 0, "normal": 0, "low": 0}, 0
	s["wal"].(object)["last_seq"] = 0
	s["store"] = object{"kind": "embedded", "up": true, "rate": 0, "batch_size": 0, "latency": object{"p50": 0, "p90": 0, "p99": 0}}
	s["raft"] = object{"role": "leader", "term": 2, "leader": 1, "members": []object{{"node": 1, "address": "", "role": "leader"}}}
	s["config"] = object{"version": 1, "loaded_at": ago(12 * time.Second)}
	s["dev_key"], s["webhooks"] = "fb_live_dev", object{"endpoints": 0, "failing": 0, "disabled": 0, "newly_failing": 0}
	for _, section := range []string{"channels", "breakers", "limiter", "pressure"} {
		delete(s, section)
	}
	return s
}

func signal(name, level string, value float64) object {
	return object{"name": name, "level": level, "value": value}
}

func alert(name, subject, severity, summary, do string, since time.Duration) object {
	return object{"name": name, "subject": subject, "severity": severity, "since": ago(since), "summary": summary, "remediation": do}
}

func databaseDown() object {
	s := healthy()
	s["health"], s["_pressure"] = "degraded", .8
	s["wal"].(object)["backlog"] = object{"critical": 1204, "high": 96_310, "normal": 1_310_882, "low": 99_104}
	s["wal"].(object)["oldest_age_seconds"], s["wal"].(object)["backpressure"], s["wal"].(object)["disk_bytes"] = 395.0, true, 2<<30
	s["store"] = object{"kind": "postgres", "up": false, "rate": 0, "batch_size": 214, "down_since": ago(6 * time.Minute), "detail": "connection refused", "latency": object{"p50": 0, "p90": 0, "p99": 0}, "pool": object{"acquired": 0, "idle": 0, "opening": 1, "max": 200}}
	s["pressure"] = object{"level": "elevated", "since": ago(5 * time.Minute), "signals": []object{signal("backlog", "elevated", 10.15), signal("memory", "normal", .44), signal("wal", "normal", .2), signal("connections", "normal", .02)}}
	s["alerts"] = []object{
		alert("database_down", "", "critical", "The database does not answer: connection refused.", "Bring the database back; the appliance reconnects by itself (`forebay config show` has its address). Until then messages wait in the log, which has room for about 26 minutes at this rate.", 6*time.Minute),
		alert("backlog_age", "", "warning", "The oldest message has been waiting for 7 minutes (limit 60 s). Nothing is lost.", "The database is down, so everything waits. The log drains by itself once the database is back.", 5*time.Minute)}
	return s
}

func memberAway() object {
	s := healthy()
	s["health"] = "degraded"
	s["raft"].(object)["members"].([]object)[1]["reachable"] = false
	s["raft"].(object)["members"].([]object)[1]["queues"] = []object{{"owner": 3, "waiting": 413}}
	s["breakers"].([]object)[3] = object{"name": "webhook:hooks.example.com", "state": "open", "open_on": []int{1}, "since": ago(80 * time.Second), "failures": 5, "generation": 10, "reason": "timeout after 15 s", "next_probe": time.Now().Add(20 * time.Second)}
	s["channels"].([]object)[1]["breaker"], s["channels"].([]object)[1]["deferred"] = "open", 840
	s["alerts"] = []object{
		alert("raft_member_unreachable", "node 2", "warning", "Node 2 (10.0.0.2:7000) does not respond.", "Start it, or repair the network; it catches up by itself. If it is gone for good: `forebay cluster remove 2`.", 2*time.Minute),
		alert("breaker_open", "email", "warning", "The mail relay cannot be reached from this node (1), but other nodes reach it; its messages wait: dial tcp 10.0.0.25:587: connect: connection refused.", "Check whether the mail relay is up, and the proxy, firewall and credentials on the way. The appliance tries again by itself in 20 s; `forebay breaker auto email` has it try at once.", 80*time.Second),
		alert("breaker_open", "whatsapp", "warning", "WhatsApp cannot be reached from this node (1), but other nodes reach it; its messages wait: lookup graph.facebook.com: no such host.", "Check whether WhatsApp is up, and the proxy, firewall and credentials on the way. The appliance tries again by itself in 25 s; `forebay breaker auto whatsapp` has it try at once.", 70*time.Second)}
	return s
}

func backlogGrowing() object {
	s := healthy()
	s["health"], s["_pressure"] = "degraded", 1.5
	s["memory"].(object)["used_bytes"] = 1700 << 20
	s["intake"].(object)["rate"], s["intake"].(object)["rejected_rate"] = 10480.0, 212.0
	s["intake"].(object)["rejected"].(object)["overloaded"] = 91233
	s["store"].(object)["rate"], s["store"].(object)["latency"] = 4120.0, object{"p50": .42, "p90": .7, "p99": 1.3}
	s["wal"].(object)["backlog"] = object{"critical": 12, "high": 2410, "normal": 48_201, "low": 31_770}
	s["wal"].(object)["oldest_age_seconds"], s["wal"].(object)["backpressure"] = 71.0, true
	s["pressure"] = object{"level": "high", "since": ago(time.Minute), "signals": []object{signal("memory", "high", .88), signal("backlog", "elevated", 1.65), signal("store", "elevated", .91), signal("disk", "normal", .2)}}
	s["intake"].(object)["error_rate"] = .021
	s["alerts"] = []object{
		alert("memory", "", "warning", "Memory is at 88 % of the limit: 1802MiB of 2048MiB (memory.limit). Submissions with priority low and requests for message lists are refused.", "Lower buffer.capacity, or raise memory.limit.", time.Minute),
		alert("error_rate", "", "critical", "2.1 % of submissions are answered with a server error (limit 1.0 %).", "See which code grows under “refused” (`forebay status`). For overloaded and storage_full, follow the other alerts; for unavailable, check the journal (`journalctl -u forebay -p warning`).", 50*time.Second),
		alert("backlog_age", "", "warning", "The oldest message has been waiting for 71 s (limit 60 s). Nothing is lost.", "The database is slower than the intake. Check how long batches take (`forebay status`), then raise buffer.batch_size or give the database more resources.", 20*time.Second)}
	return s
}
