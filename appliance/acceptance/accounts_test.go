package acceptance

import (
	"fmt"
	"io"
	"maps"
	"net/http"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/go-json-experiment/json/jsontext"

	"forebay/appliance/appliancetest"
	"forebay/appliance/cluster"
	"forebay/appliance/config"
	"forebay/appliance/testenv"
	"forebay/appliance/testenv/sim"
	"forebay/appliance/tracking"
	"forebay/httpapi"
	"forebay/httpapi/admin"
	"forebay/httpapi/problem"
	"forebay/raftstate/account"
	"forebay/sink/email"
	"forebay/sink/sinktest"
)

// TestAccountStopsAndEnds: what a suspended account has waiting says so, and goes on with it; what
// waits is canceled on every node at one command; an account isn't deleted before somebody has said
// what shall become of that; and another one of the same name sees nothing of it.
func TestAccountStopsAndEnds(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c, hooks := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks), appliancetest.NewWebhookReceiver(t)
		hooks.FailNext("/held", 1<<30)
		operator, ctx := c.Nodes[2].Admin, t.Context()
		held, later := map[uint16]string{}, map[uint16]string{}
		for number, n := range c.Nodes {
			held[number] = n.MustSubmit(map[string]any{"channel": "webhook", "to": hooks.URL + "/held", "body": "x"})
			later[number] = n.MustSubmit(map[string]any{"channel": "webhook", "to": hooks.URL + "/later", "body": "x", "send_at": time.Now().Add(time.Hour)})
		}
		becomes := func(ids map[uint16]string, want string) {
			t.Helper()
			for number, id := range ids {
				appliancetest.Eventually(t, time.Minute, fmt.Sprintf("%s of node %d has %s", id, number, want), func() bool {
					text, err := operator.Message(ctx, id)
					return err == nil && strings.Contains(string(text), want)
				})
			}
		}
		suspend := func(yes bool) {
			t.Helper()
			_, err := operator.PatchAccount(ctx, "acme", account.Changes{Suspended: &yes})
			must(t, "suspend or resume", err)
		}
		suspend(true)
		becomes(held, `"hold_reason":"suspended"`)
		hooks.FailNext("/held", 0)
		suspend(false)
		becomes(held, `"status":"delivered"`)

		erasesPerson(t, hooks, c.Nodes[1], c.Nodes[2], c.Nodes[3])

		c.WaitForKey(c.APIKey)
		once := `{"channel":"archive","body":"once"}`
		_, first := c.Nodes[1].Submit(once, "Idempotency-Key", "k")
		c.Nodes[1].WaitForStatus(first.ID, "stored")
		if err := operator.DeleteAccount(ctx, "acme", ""); !problem.Is(err, problem.MessagesWaiting) {
			t.Errorf("deleting an account with messages that wait: %v", err)
		}
		if answer, err := operator.CancelAccount(ctx, "acme"); err != nil || answer.Canceled != len(later) {
			t.Errorf("cancel: %+v, %v; want %d", answer, err, len(later))
		}
		becomes(later, `"status":"canceled"`)
		must(t, "delete the account", operator.DeleteAccount(ctx, "acme", ""))

		key := appliancetest.EnsureAccount(t, operator, "acme", "development")
		c.WaitForKey(key)
		for number, n := range c.Nodes {
			n.APIKey = key
			for _, path := range []string{"/v1/messages?limit=100", "/v1/usage"} {
				if status, text := n.Request(http.MethodGet, path, ""); status != http.StatusOK || !strings.Contains(text, `"data":[]`) {
					t.Errorf("node %d shows a new account of an old name at %s: %d %s", number, path, status, text)
				}
			}
			if status, _ := n.Get("/v1/messages/" + first.ID); status != http.StatusNotFound {
				t.Errorf("node %d shows a message of the former account: %d", number, status)
			}
		}
		status, again := c.Nodes[1].Submit(once, "Idempotency-Key", "k")
		if status != http.StatusAccepted || again.ID == first.ID {
			t.Fatalf("a key of the former account: %d %+v, want another message", status, again)
		}
		c.Nodes[1].WaitForStatus(again.ID, "stored")
		anew := c.Nodes[2].MustSubmit(map[string]any{"channel": "archive", "body": "x"})
		c.Nodes[2].WaitForStatus(anew, "stored")
		becomes(map[uint16]string{2: anew}, `"account":"acme"`) // the name by which operators can ask for more
		counted := func(query string) uint64 {
			u, err := admin.Call[httpapi.UsageView](ctx, operator.Client, "GET /usage/acme"+query, nil)
			must(t, "count", err)
			return u.Total
		}
		if former, now := counted("?deleted=1"), counted(""); former == 0 || now != 2 { // once, and the one after it on another node
			t.Errorf("%d messages of the deleted account are counted, and %d of the new one", former, now)
		}
		billing(t, c)
	})
}

// billing changes plans and accounts at one node, with a token from another. A third has each change in force, in
// its history, and can take it back.
func billing(t *testing.T, c *appliancetest.Cluster) {
	t.Helper()
	ctx, third := t.Context(), c.Nodes[3].Admin
	token, err := admin.Call[cluster.CreateTokenResponse](ctx, third.Client, "POST /tokens", account.Operator{Name: "bills", Role: admin.RoleBilling})
	must(t, "create a token", err)
	b, err := admin.NewClient("http://"+c.Nodes[1].OpsAddr().String(), token.Secret)
	must(t, "make a client", err)
	b.Dial = sim.Dialer(t)
	defer b.Close()
	catchUp(t, c.Nodes[1])
	if _, err := admin.Call[any](ctx, b, "GET /messages", nil); !problem.Is(err, problem.Forbidden) {
		t.Errorf("the billing system asks for messages: %v", err)
	}
	whole, err := admin.Call[cluster.CreateTokenResponse](ctx, third.Client, "POST /tokens", account.Operator{Name: "shop", Role: admin.RoleAdmin})
	must(t, "create another token", err)
	createsOnce(t, c, whole.Secret)
	put := func(values map[string]any) error {
		_, err := admin.Call[any](ctx, b, "PUT /plans/basic", values)
		return err
	}
	for _, perMinute := range []int{70, 77, 77} {
		must(t, "change a plan", put(map[string]any{"requests_per_minute": perMinute, "burst": 7, "text_retention": "7d"}))
	}
	if err := put(map[string]any{"burst": 0, "colour": "red"}); !problem.Is(err, problem.Invalid) || !strings.Contains(err.Error(), "burst") || !strings.Contains(err.Error(), "colour") {
		t.Errorf("a plan that is not valid: %v", err)
	}
	changed := func(node uint16) bool {
		return strings.Contains(c.Nodes[node].RunningConfig().YAML, "requests_per_minute: 77\n")
	}
	appliancetest.Eventually(t, time.Minute, "another node's history has the change", func() bool {
		list, err := third.ConfigHistory(ctx)
		return err == nil && list[0].Source == "cluster" && list[0].Actor == "bills" && list[0].Running && changed(3)
	})
	if got := drift(t, c.Nodes[3]); got != nil {
		t.Errorf("a plan of the API drifts from the files: %q", got)
	}
	text := "/messages/" + c.Nodes[3].MustSubmit(map[string]any{"channel": "archive", "body": "between us"}) + "/content"
	if _, err := admin.Call[any](ctx, third.Client, "GET "+text, nil); err != nil {
		t.Errorf("read a text: %v", err)
	}
	if lines, err := admin.Call[admin.List[map[string]any]](ctx, third.Client, "GET /audit-log", nil); err != nil || lines.Data[0]["request"] != "GET /admin/v1"+text || !strings.HasPrefix(fmt.Sprint(lines.Data[0]["actor"]), "uid=") {
		t.Errorf("who has read a text is not in the record: %v, %v", lines.Data[:1], err)
	}
}

// createsOnce repeats what a system that sells accounts asks, at any node: nothing is made twice,
// and what is for another version changes nothing.
func createsOnce(t *testing.T, c *appliancetest.Cluster, token string) {
	t.Helper()
	first, key := "", ""
	for _, step := range []struct {
		node                        uint16
		method, path, body, headers string
		status                      int
		want                        string
	}{
		{1, "PUT", "/accounts/shop", `{"plan":"basic","name":"Shop","providers":"nobody"}`, "", 404, "nobody"},
		{1, "GET", "/accounts/shop", "", "", 404, ""},
		{1, "PUT", "/accounts/shop", `{"plan":"basic","name":"Shop","time_zone":"Europe/Berlin"}`, "", 201, `"name":"Shop"`},
		{2, "PUT", "/accounts/shop", `{"plan":"basic","name":"Shop"}`, "", 200, `"time_zone":"Europe/Berlin"`},
		{2, "PATCH", "/accounts/shop", `{"name":"Store"}`, `If-Match "7"`, 412, `"outdated"`},
		{1, "POST", "/accounts/shop/keys", `{"label":"a"}`, "Idempotency-Key k", 201, `"key":"fb_live_`},
		{2, "POST", "/accounts/shop/keys", `{"label":"a"}`, "Idempotency-Key k", 200, `"label":"a"`},
		{2, "POST", "/accounts/shop/keys", `{"label":"b"}`, "Idempotency-Key k", 422, `"idempotency_mismatch"`},
		{1, "DELETE", "/accounts/shop/keys/KEY", "", `If-Match "7"`, 412, `"outdated"`},
		{1, "DELETE", "/accounts/shop/keys/KEY", "", `If-Match "1"`, 200, `"revoked_at"`},
		{1, "DELETE", "/accounts/shop/keys/KEY", "", "", 200, `"revoked_at"`},
		{2, "DELETE", "/accounts/shop?waiting=cancel", "", `If-Match "7"`, 412, `"outdated"`},
		{2, "DELETE", "/accounts/shop?waiting=cancel", "", "If-Match ETAG", 204, ""},
		{1, "GET", "/accounts/shop", "", "", 404, ""},
	} {
		catchUp(t, c.Nodes[step.node])
		r, err := http.NewRequest(step.method, "http://"+c.Nodes[step.node].OpsAddr().String()+"/admin/v1"+strings.Replace(step.path, "KEY", key, 1), strings.NewReader(step.body))
		must(t, "make a request", err)
		name, value, _ := strings.Cut(step.headers, " ")
		r.Header = http.Header{"Authorization": {"Bearer " + token}, "Content-Type": {"application/json"}}
		if name != "" {
			r.Header.Set(name, strings.Replace(value, "ETAG", first, 1))
		}
		answer, err := c.Nodes[step.node].Client.Do(r)
		must(t, "ask", err)
		text, err := io.ReadAll(answer.Body)
		must(t, "read the answer", err)
		answer.Body.Close()
		if answer.StatusCode != step.status || !strings.Contains(string(text), step.want) {
			t.Errorf("%s %s %s: got %d %s, want %d %s", step.method, step.path, step.headers, answer.StatusCode, text, step.status, step.want)
		}
		if step.method == "PUT" {
			first = answer.Header.Get("ETag")
		}
		if answer.StatusCode == http.StatusCreated && step.method == "POST" {
			key = regexp.MustCompile(`"id":"(\w+)"`).FindStringSubmatch(string(text))[1]
		}
	}
}

// erasesPerson: what is kept of a person on any node can be had as a copy, and be erased: then nobody is told of it any more, nothing
// that waited is sent, and still each node proves that it has lost nothing. Others keep theirs.
func erasesPerson(t *testing.T, hooks *appliancetest.WebhookReceiver, nodes ...*appliancetest.Node) {
	t.Helper()
	ann, bob := tracking.DataSubject{To: hooks.URL + "/ann"}, tracking.DataSubject{To: hooks.URL + "/bob"}
	hooks.FailNext("/ann", 1<<30)
	var ids []string
	for i, n := range nodes {
		for _, more := range []map[string]any{{}, {"channel": "archive"}, {"send_at": time.Now().Add(time.Hour)}, {"to": bob.To}} {
			fields := map[string]any{"channel": "webhook", "to": ann.To, "body": fmt.Sprint("text ", i), "callback_url": hooks.URL + "/told"}
			maps.Copy(fields, more)
			if id := n.MustSubmit(fields); fields["to"] == ann.To {
				ids = append(ids, id)
			}
		}
	}
	nodes[0].MustSubmit(map[string]any{"channel": "webhook", "to": bob.To, "body": "an answer to Ann's", "client_ref": ids[0]})
	operator := nodes[0].Admin
	copyOf := func(of tracking.DataSubject) string {
		t.Helper()
		var text strings.Builder
		_, err := operator.Stream(t.Context(), "POST /exports", of, &text)
		must(t, "export", err)
		return text.String()
	}
	text, others := copyOf(ann), copyOf(bob)
	for i, id := range ids {
		if strings.Count(text, `"id":"`+id+`"`) != 1 || !strings.Contains(text, fmt.Sprintf(`"body":"text %d"`, i/3)) {
			t.Errorf("the copy lacks %s:\n%s", id, text)
		}
	}
	nodes[0].BackUp(filepath.Join(t.TempDir(), "backup"))
	answer, err := admin.Call[tracking.ErasureResponse](t.Context(), operator.Client, "POST /erasures", ann)
	if err != nil || answer.Erased != len(ids) || len(answer.Backups) != 1 {
		t.Errorf("erase: %+v, %v; want %d messages, and one backup that has them", answer, err, len(ids))
	}
	hooks.FailNext("/ann", 0)
	if again := copyOf(ann); again != "" || strings.Count(copyOf(bob), "\n") != strings.Count(others, "\n") {
		t.Errorf("after that there is:\n%s", again)
	}
	for _, n := range nodes {
		for _, id := range ids {
			if status, _ := n.Get("/v1/messages/" + id); status != http.StatusNotFound {
				t.Errorf("%s is still found: %d", id, status)
			}
		}
		if page, err := n.Admin.Messages(t.Context(), appliancetest.MessageQuery{Limit: 100}); err != nil || strings.Contains(fmt.Sprintf("%s", page.Data), "/ann") {
			t.Errorf("an operator still sees it: %s, %v", page.Data, err)
		}
		if audit, err := n.Admin.Verify(t.Context(), time.Time{}); err != nil || audit.Missing != 0 {
			t.Errorf("audit: %+v, %v", audit, err)
		}
	}
	if got := hooks.Bodies("/ann"); len(got) > 0 {
		t.Errorf("what was erased was sent: %q", got)
	}
}

// TestPlatform: a platform with many users on three plans, a billing system that changes these, a support desk, and a user who
// wants to be forgotten. Each has a key or token that can do no more, and uses only what is documented.
func TestPlatform(t *testing.T) {
	simulate(t, func(t *testing.T) {
		c := appliancetest.StartCluster(t, 3, appliancetest.WithWebhooks, appliancetest.WithPostgres(sinktest.StartPostgres(t).URL()), func(c *config.Config) {
			c.Channels.Email = email.Settings{Enabled: true, Host: "127.0.0.1", Port: 1, TLS: "starttls", From: "a@example.org", Connections: 1}
		})
		n, hooks := c.Nodes[1], appliancetest.NewWebhookReceiver(t)
		erasesPerson(t, hooks, n)
		erasesCopies(t, n)

		users := testenv.Rounds(60, 1000)
		plans := []string{"basic", "premium", "enterprise"}
		platform, err := admin.Call[cluster.CreateKeyResponse](t.Context(), n.Admin.Client, "POST /keys", cluster.CreateKeyRequest{Platform: true, Prefix: "user-"})
		must(t, "make the platform's key", err)
		for _, node := range c.Nodes {
			catchUp(t, node)
			node.APIKey = platform.Secret
		}
		var backend sync.WaitGroup
		for part := range 20 {
			backend.Go(func() {
				for user := part; user < users; user += 20 {
					name := fmt.Sprint("user-", user)
					if status, text := c.Nodes[uint16(part%3+1)].Request("POST", "/v1/messages", `{"channel":"archive","to":"`+name+`@example.org","body":"hello"}`,
						"Forebay-Account", name, "Forebay-Plan", plans[user%3]); status != http.StatusAccepted {
						t.Errorf("%s sends: %d %s", name, status, text)
					}
				}
			})
		}
		backend.Wait()
		for _, node := range c.Nodes {
			appliancetest.WaitUntilDrained(t, node.Admin)
		}

		by := map[string]*admin.Client{}
		for i, role := range []string{admin.RoleBilling, admin.RoleViewer, admin.RoleAdmin} {
			made, err := admin.Call[cluster.CreateTokenResponse](t.Context(), n.Admin.Client, "POST /tokens", map[string]string{"name": role, "role": role})
			must(t, "make a token", err)
			by[role], err = admin.NewClient(c.Nodes[uint16(i+1)].OpsURL, made.Secret)
			must(t, "use a token", err)
			by[role].Dial = sim.Dialer(t)
			t.Cleanup(by[role].Close)
			catchUp(t, c.Nodes[uint16(i+1)])
		}
		ask := func(role, request string, body any) string {
			answer, err := admin.Call[jsontext.Value](t.Context(), by[role], request, body)
			return fmt.Sprint(string(answer), err)
		}
		for _, step := range []struct {
			role, request string
			body          any
			want          string
		}{
			{admin.RoleBilling, "PATCH /accounts/user-7", map[string]string{"plan": "enterprise"}, `"plan":"enterprise"`},
			{admin.RoleBilling, "GET /messages?account=user-7", nil, "this token "},
			{admin.RoleViewer, "GET /messages?account=user-7", nil, `"to":"user-7@example.org"`},
			{admin.RoleViewer, "POST /erasures", tracking.DataSubject{Account: "user-7"}, "this token "},
			{admin.RoleAdmin, "POST /erasures", tracking.DataSubject{Account: "user-7"}, `"erased":1,`},
			{admin.RoleViewer, "GET /messages?account=user-7", nil, `"data":[]`},
			{admin.RoleViewer, "GET /messages?account=user-8", nil, `"to":"user-8@example.org"`},
			{admin.RoleViewer, "GET /verify", nil, `"missing":0`},
		} {
			if got := ask(step.role, step.request, step.body); !strings.Contains(got, step.want) {
				t.Errorf("%s: %s: %s, want %s", step.role, step.request, got, step.want)
			}
		}
		if _, text := n.Request("GET", "/v1/limits", "", "Forebay-Account", "user-7"); !strings.Contains(text, `"enterprise"`) {
			t.Errorf("the user's new plan: %s", text)
		}
		sellsADay(t, c, hooks, by)

		// One answer says who did what at which node, and who does not answer.
		all, err := admin.Call[admin.List[jsontext.Value]](t.Context(), n.Admin.Client, "GET /audit-log", nil)
		must(t, "ask for the record", err)
		for _, want := range []string{`PUT /admin/v1/plans/metered","actor":"billing"`, `GET /admin/v1/messages","actor":"viewer"`, `POST /admin/v1/erasures","actor":"admin"`} {
			if len(all.NodeErrors) > 0 || !strings.Contains(fmt.Sprintf("%s", all.Data), want) {
				t.Errorf("the record lacks %s: %s, %v", want, all.Data, all.NodeErrors)
			}
		}
		c.Stop(3)
		all, err = admin.Call[admin.List[jsontext.Value]](t.Context(), n.Admin.Client, "GET /audit-log", nil)
		if err != nil || len(all.NodeErrors) != 1 || !strings.Contains(all.NodeErrors[0], "node 3: ") {
			t.Errorf("without node 3: %v, %v", all.NodeErrors, err)
		}
	})
}

// sellsADay gives an account a quota. It gets exactly that, from all nodes together, and is told at 80 and at 100 %.
func sellsADay(t *testing.T, c *appliancetest.Cluster, hooks *appliancetest.WebhookReceiver, by map[string]*admin.Client) {
	t.Helper()
	const perDay = 20
	var key cluster.CreateKeyResponse
	for _, step := range []struct {
		role, request string
		body          any
	}{
		{admin.RoleBilling, "PUT /plans/metered", map[string]any{"requests_per_minute": 1000, "burst": 1000, "concurrent": 100, "per_day": perDay}},
		{admin.RoleAdmin, "PUT /accounts/metered", map[string]any{"plan": "metered", "time_zone": "Pacific/Kiritimati", "callback_url": hooks.URL + "/quota"}},
		{admin.RoleAdmin, "POST /accounts/metered/keys", nil},
	} {
		var err error
		key, err = admin.Call[cluster.CreateKeyResponse](t.Context(), by[step.role], step.request, step.body)
		must(t, step.request, err)
	}
	c.WaitForKey(key.Secret)
	taken := appliancetest.NewAcceptanceLog()
	send := func(times int) {
		for range times {
			for number, n := range c.Nodes {
				target := n.Target()
				target.APIKey = key.Secret
				taken.Submit(target, int(number))
			}
		}
	}
	appliancetest.Eventually(t, time.Minute, "the day's messages are used up", func() bool { send(1); return taken.Count("202") >= perDay })
	send(5)
	if taken.Count("202") != perDay {
		t.Errorf("%d taken, want %d: %s", taken.Count("202"), perDay, taken.Summary())
	}
	appliancetest.Eventually(t, time.Minute, "the account is told at 80 and 100 %, once each", func() bool {
		all := strings.Join(hooks.Bodies("/quota"), "\n")
		return strings.Count(all, `"quota.reached"`) == 2 && strings.Contains(all, `"percent":80`) && strings.Contains(all, `"percent":100`)
	})
}

// erasesCopies: a mail of which somebody gets a copy is theirs, too, and their address stays on no list, however it was written.
func erasesCopies(t *testing.T, n *appliancetest.Node) {
	t.Helper()
	mail := map[string]any{"channel": "email", "to": "bob@example.org", "subject": "s", "body": "b", "send_at": time.Now().Add(time.Hour)}
	kept := n.MustSubmit(mail)
	erased := []string{}
	for field, value := range map[string]any{"cc": []string{"Eve@example.org"}, "bcc": []string{"x@example.org", "eve@example.org"}, "to": "EVE@example.org"} {
		more := maps.Clone(mail)
		more[field] = value
		erased = append(erased, n.MustSubmit(more))
	}
	for _, address := range []string{"eve@example.org", "zoe@example.org"} {
		if status, text := n.Request("PUT", "/v1/suppressions/"+address, `{"reason":"manual"}`); status != http.StatusNoContent {
			t.Errorf("put %s on the list: %d %s", address, status, text)
		}
	}
	answer, err := admin.Call[tracking.ErasureResponse](t.Context(), n.Admin.Client, "POST /erasures", tracking.DataSubject{To: "eve@example.org"})
	if err != nil || answer.Erased != len(erased) {
		t.Errorf("erase: %+v, %v, want %d messages", answer, err, len(erased))
	}
	for _, id := range erased {
		if status, _ := n.Get("/v1/messages/" + id); status != http.StatusNotFound {
			t.Errorf("%s is still found: %d", id, status)
		}
	}
	if v := n.GetMessage(kept); v.Status != "scheduled" {
		t.Errorf("somebody else's mail: %+v", v)
	}
	if _, list := n.Request("GET", "/v1/suppressions", ""); strings.Contains(list, "eve") || !strings.Contains(list, "zoe") {
		t.Errorf("the list: %s", list)
	}
}
