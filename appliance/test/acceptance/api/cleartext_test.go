package api

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"forebay/appliance/internal/outbox"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/pgtest"
	"forebay/appliance/test/testenv/sim"
)

// publicIP exists only in the simulated network, or as the label of a loopback connection.
const publicIP = "192.0.2.1"

// requestFrom sends a request without TLS, and returns the response's status, cookies and body.
func requestFrom(t *testing.T, ip, method, url string, header ...string) (int, []*http.Cookie, string) {
	t.Helper()
	req, err := http.NewRequest(method, url, nil)
	must(t, "create a request", err)
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}

	transport := &http.Transport{DialContext: sim.NetworkOf(t).Host(ip).DialContext, DisableKeepAlives: true}
	resp, err := transport.RoundTrip(req)
	must(t, method+" "+url, err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	must(t, "read the response", err)
	return resp.StatusCode, resp.Cookies(), string(body)
}

func TestCredentialsFromPublicAddressNeedTLSOrProxy(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		const token = "0123456789abcdef0123456789abcdef"
		tokenFile := filepath.Join(t.TempDir(), "token")
		must(t, "write the token", os.WriteFile(tokenFile, []byte(token), 0o600))
		n, file := appliancetest.StartWithoutFileWatch(t, "")
		configure := func(settings string) {
			file.Write(fmt.Sprintf("http: {admin_token_file: %q, %s}\nchannels: {bounces: {secret_file: %[1]q}}\n",
				tokenFile, settings))
			if r := n.ReloadConfig(); len(r.RejectedChanges) > 0 {
				t.Fatalf("reload: %+v", r)
			}
		}
		configure("")

		_, link := acceptance.CreatePortalLink(t, n)
		bearer := []string{"Authorization", "Bearer " + token}
		_, cookies, _ := requestFrom(t, "10.0.0.1", "POST", n.OpsURL+"/login", bearer...)
		basic := &http.Request{Header: http.Header{}}
		basic.SetBasicAuth("anna", token)
		password := []string{"Authorization", basic.Header.Get("Authorization")}

		type request struct {
			method, url              string
			header                   []string
			usualStatus, refusedWith int
		}
		api := []request{
			{"GET", n.URL + "/v1/limits", []string{"Authorization", "Bearer " + n.APIKey}, 200, 403},
			{"GET", n.URL + "/v1/endpoints", link, 200, 403},
		}
		ops := []request{
			{"GET", n.OpsURL + "/admin/v1/accounts", bearer, 200, 403},
			{"GET", n.OpsURL + "/metrics", password, 200, 403},
			{"GET", n.OpsURL + "/metrics", nil, 401, 403},
			{"GET", n.OpsURL + "/login", nil, 200, 403},
			{"POST", n.OpsURL + "/login", bearer, 204, 403},
			{"GET", n.OpsURL + "/status.json", []string{"Cookie", cookies[0].Name + "=" + cookies[0].Value}, 200, 403},
			{"GET", n.OpsURL + "/login?session=" + cookies[0].Value, nil, 303, 403},
		}
		want := func(ip string, isRefused bool, requests ...request) {
			t.Helper()
			for _, r := range requests {
				status, _, body := requestFrom(t, ip, r.method, r.url, r.header...)
				hasReason := strings.Contains(body, "without TLS from the public address "+ip)
				if isRefused && (status != r.refusedWith || !hasReason) || !isRefused && status != r.usualStatus {
					t.Errorf("%s %s from %s: got %d %.300s", r.method, r.url, ip, status, body)
				}
			}
		}

		want("10.0.0.1", false, append(api, ops...)...)
		want(publicIP, true, append(api, ops...)...)
		want(publicIP, true, request{"POST", n.URL + "/hooks/email", password, 0, 503})
		want(publicIP, false, request{"GET", n.URL + "/readyz", nil, 200, 0},
			request{"GET", n.OpsURL + "/readyz", nil, 200, 0})

		configure("trusted_proxies: [" + publicIP + "]")
		want(publicIP, false, append(api, ops...)...)
		want("192.0.2.2", true, append(api, ops...)...)

		configure("public_url: 'http://127.0.0.1:8080'")
		want(publicIP, true, api...)

		configure("public_url: 'https://mail.example.org'")
		want(publicIP, false, api...)
		want(publicIP, true, ops...)
	})
}

func TestOutboxKeepsItsRowsIfItsKeyNeedsTLS(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		a := acceptance.NewOutboxApp(t, outbox.SchemaSQL)
		a.InsertMessages("", "order-", 3)
		a.Dial = sim.NetworkOf(t).Host(publicIP).DialContext
		if err := a.RunPollerFor(time.Minute, a.Node.URL); !strings.Contains(fmt.Sprint(err), "without TLS") {
			t.Errorf("got the error %v, want one about TLS", err)
		}
		if n := a.CountRows("forebay_outbox WHERE problem IS NULL"); n != 3 {
			t.Errorf("%d rows are waiting, want all 3", n)
		}
	})
}

// publicConn is a loopback connection that claims to lead to publicIP.
type publicConn struct{ net.Conn }

func (publicConn) RemoteAddr() net.Addr { return &net.TCPAddr{IP: net.ParseIP(publicIP), Port: 5432} }

func TestOutboxRefusesPublicDatabaseWithoutTLS(t *testing.T) {
	t.Parallel()
	a := &acceptance.OutboxApp{T: t, PG: pgtest.StartPostgres(t, pgtest.WithTCP()), APIKey: "unused"}
	a.DatabaseURL = strings.TrimSuffix(a.PG.TCPURL(a.PG.Password()), "?sslmode=disable")
	a.Dial = func(ctx context.Context, network, address string) (net.Conn, error) {
		_, port, _ := net.SplitHostPort(address)
		conn, err := new(net.Dialer).DialContext(ctx, network, "127.0.0.1:"+port)
		return publicConn{conn}, err
	}
	wantError := func(want string) {
		t.Helper()
		if err := a.RunPollerFor(time.Hour, "http://127.0.0.1:1"); !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("got the error %v, want %q", err, want)
		}
	}

	wantError("sslmode=disable for a server without TLS")
	a.DatabaseURL += "?sslmode=disable"
	wantError("create the table") // so the poller has logged in
}
