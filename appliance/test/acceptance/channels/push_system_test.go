//go:build system

package channels

import (
	"encoding/json"
	"net/http/httptest"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/sink/channel/gateway"
)

// firebaseSendScript has the package's versions of the test's messages. Google's hosts are fixed in
// the package, so the script diverts every connection to the stand-in.
const firebaseSendScript = `
	require("https").Agent.prototype.createConnection = () =>
		require("net").connect(new URL(m.origin).port, "127.0.0.1");
	const {initializeApp, cert} = require("firebase-admin/app");
	const messaging = require("firebase-admin/messaging").getMessaging(initializeApp({credential: cert(m.keyFile)}));
	const send = (i, content, priority, apnsPriority, type, aps = {sound: "default"}) => messaging.send({
		token: m.to, ...content,
		android: {priority, ttl: m.ttls[i], notification: content.notification && {sound: "default"}},
		apns: {payload: {aps}, headers: {"apns-priority": apnsPriority, "apns-push-type": type,
			"apns-expiration": String(m.expiries[i])}}});
	(async () => {
		await send(0, {notification: {title: 'Für "Ann"', body: "1<2\n🙂"}, data: {chat: "42", 'a"b': "\\"}},
			"high", "10", "alert");
		await send(1, {notification: {body: "Sale"}}, "normal", "5", "alert");
		await send(2, {data: {sync: "1"}}, "high", "5", "background", {contentAvailable: true});
	})();`

// Forebay and firebase-admin both log in at the stand-in, which verifies their signatures.
func TestPushPresetSendsSameRequestsAsVendorsSDKs(t *testing.T) {
	t.Parallel()
	node := testenv.RequireProgram(t, "node")
	modules, err := filepath.Abs("../../../../bin/clients/node_modules") // installed by make test-system
	must(t, "find the npm packages", err)
	var firebase fakes.Firebase
	server := httptest.NewServer(&firebase)
	defer server.Close()
	yaml, keyFile := pushProviders(t, server.URL, fakes.FirebaseKeyID)
	n, _ := appliancetest.StartWithoutFileWatch(t, yaml)
	assignPushProviders(t, n)

	var ttls, expiries []int64 // these vary, so the package gets them from our requests
	for i, m := range []map[string]any{
		{"priority": "high", "ttl_seconds": 300, "subject": `Für "Ann"`, "body": "1<2\n🙂",
			"data": map[string]string{"chat": "42", `a"b`: `\`}},
		{"priority": "normal", "ttl_seconds": 30 * 24 * 3600, "body": "Sale"},
		{"priority": "critical", "ttl_seconds": 600, "data": map[string]string{"sync": "1"}},
	} {
		m["channel"], m["to"] = "http", deviceToken
		start, want := time.Now(), time.Duration(m["ttl_seconds"].(int))*time.Second
		n.WaitForStatus(n.MustSubmit(m), "sent")
		var ours struct {
			Message struct {
				Android struct{ TTL string }
				APNS    struct {
					Headers struct {
						Expiry int64 `json:"apns-expiration,string"`
					}
				}
			}
		}
		must(t, "parse our request", json.Unmarshal([]byte(firebase.Accepted()[i].Body), &ours))
		const maxTTL = 28 * 24 * time.Hour
		ttl, _ := time.ParseDuration(ours.Message.Android.TTL)
		expiry := ours.Message.APNS.Headers.Expiry
		if ttl < min(want-time.Since(start), maxTTL) || ttl > min(want, maxTTL) ||
			expiry < start.Add(want).Unix()-1 || expiry > time.Now().Add(want).Unix()+1 { // rounded
			t.Errorf("for a TTL of %v from %d: got %+v", want, start.Unix(), ours)
		}
		ttls, expiries = append(ttls, ttl.Milliseconds()), append(expiries, expiry)
	}

	m, _ := json.Marshal(map[string]any{"origin": server.URL, "keyFile": keyFile, "to": deviceToken,
		"ttls": ttls, "expiries": expiries})
	sdk := exec.CommandContext(t.Context(), node, "-e", "const m = "+string(m)+";"+firebaseSendScript)
	sdk.Env = []string{"NODE_PATH=" + modules} // without the machine's proxy settings
	output, err := sdk.CombinedOutput()
	must(t, "run the vendor's package: "+string(output), err)

	requests := firebase.Accepted()
	bodies := make([]any, len(requests))
	for i, r := range requests {
		must(t, "parse a request", json.Unmarshal([]byte(r.Body), &bodies[i]))
	}
	if diff := cmp.Diff(bodies[len(ttls):], bodies[:len(ttls)]); diff != "" {
		t.Fatalf("the requests differ (-theirs +ours):\n%s", diff)
	}
	preset, _ := gateway.Preset("fcm")
	if host := requests[len(ttls)].Host; !strings.Contains(string(preset), "url: https://"+host+"/") {
		t.Errorf("the preset does not send to %s", host)
	}
	if got := firebase.Logins(); got != 2 {
		t.Errorf("got %d logins, want one from each side", got)
	}
}
