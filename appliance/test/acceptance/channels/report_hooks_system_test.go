//go:build system

package channels

import (
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/pgtest"
)

// A real SMTP relay forwards each email to a real Exim server, which rejects the email. The relay
// then pipes the bounce to Forebay, using the alias, the script and the settings from the manual.
func TestDocumentedRelaySetupPipesBouncesToHook(t *testing.T) {
	testenv.RequireProgram(t, "curl")
	t.Parallel()
	page, err := os.ReadFile("../../../../packaging/doc/email.md")
	must(t, "read the manual", err)
	extractFromManual := func(pattern string) string {
		match := regexp.MustCompile(pattern).FindSubmatch(page)
		if match == nil {
			t.Fatalf("the manual has no match for %s", pattern)
		}
		return string(match[1]) + "\n"
	}
	alias, script := extractFromManual("`(noreply: .*?)`"), extractFromManual("(?s)(#!/bin/sh\n.*?)```")
	eximMacros := extractFromManual("(?s)(SYSTEM_ALIASES_.*?)```")
	for name, start := range map[string]func(*testing.T, fakes.ForwardingRelay) (port int){
		"Exim": func(t *testing.T, r fakes.ForwardingRelay) int { return r.StartExim(t, eximMacros) },
		"Postfix": func(t *testing.T, r fakes.ForwardingRelay) int {
			return r.StartPostfix(t, "../../../../bin/postfix")
		},
	} {
		t.Run(name, func(t *testing.T) {
			dir, apiAddress := fakes.NewWorldReadableDir(t), freeport.Address(t)
			localize := strings.NewReplacer("https://HOST", "http://"+apiAddress, "/etc/mail", dir,
				"/usr/local/bin", dir)
			for name, text := range map[string]string{
				"aliases": alias, "forebay-bounce": script, "forebay-secret": bounceSecret,
			} {
				must(t, "write "+name, os.WriteFile(filepath.Join(dir, name), []byte(localize.Replace(text)), 0o755))
			}
			port := start(t,
				fakes.ForwardingRelay{LocalDomain: "sender.test", AliasesFile: filepath.Join(dir, "aliases"),
					NextHopPort: fakes.StartExim(t).Port})
			n := appliancetest.Start(t, withBounceSecrets(t), func(c *config.Config) {
				e := &c.Channels.Email
				e.Enabled, e.Host, e.Port, e.TLS, e.From = true, "127.0.0.1", port, "none", "noreply@sender.test"
				c.HTTP.Listen, e.AllowedFrom = apiAddress, []string{"shop.example"}
			})
			// The bounce must return and match despite the client's own From and Message-ID.
			n.WaitForStatus(n.MustSubmit(emailWith(map[string]any{
				"from": "Shop <billing@shop.example>", "headers": customMessageID,
				"to":          []string{"nobody1@example.org", "nobody2@example.org"},
				"attachments": inlinePDF(),
			})), "undelivered")
			for address, wantSuppressed := range map[string]bool{
				"nobody@example.org":        true,  // rejected with "550 no such user here"
				"nobody.müller@example.org": true,  // the bounce has the format of RFC 6533
				"ann@example.org":           false, // rejected with "550 log in first"
			} {
				v := n.WaitForStatus(n.MustSubmit(acceptance.EmailTo(address)), "undelivered")
				if got := isSuppressed(n, address); got != wantSuppressed || v.Error.ChannelCode != "5.0.0" {
					t.Errorf("%s: got suppressed = %v and the error %+v", address, got, v.Error)
				}
			}
			if isSuppressed(n, "nobody1@example.org") || isSuppressed(n, "nobody2@example.org") {
				t.Error("a bounce that either recipient could have written suppressed an address")
			}
		})
	}
}

const snsHost = "sns.eu-west-1.amazonaws.com"

// fakeSNS serves the signing certificate and the confirmation URL of Amazon SNS. Forebay fetches
// these URLs only if they have an Amazon host name, so they cannot point to localhost. The node
// instead uses a proxy that routes the requests to fakeSNS.
type fakeSNS struct {
	proxyURL     string
	certFile     string // the certificate for both TLS and signatures
	key          *rsa.PrivateKey
	isSubscribed atomic.Bool
}

func startFakeSNS(t *testing.T) *fakeSNS {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	must(t, "generate a key", err)
	template := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{Organization: []string{"Amazon"}},
		DNSNames: []string{snsHost}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	must(t, "create the certificate", err)
	certificate := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
	s := &fakeSNS{certFile: filepath.Join(t.TempDir(), "sns.pem"), key: key}
	must(t, "write the certificate", os.WriteFile(s.certFile, certificate, 0o600))
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.FormValue("Action") == "ConfirmSubscription" {
			s.isSubscribed.Store(true)
		}
		_, _ = w.Write(certificate)
	}))
	server.TLS = &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}}}
	server.StartTLS()
	t.Cleanup(server.Close)
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		client, _, hijackErr := http.NewResponseController(w).Hijack()
		upstream, dialErr := net.Dial("tcp", server.Listener.Addr().String())
		if hijackErr != nil || dialErr != nil {
			t.Error(hijackErr, dialErr)
			return
		}
		defer client.Close()
		defer upstream.Close()
		_, _ = io.WriteString(client, "HTTP/1.1 200 OK\r\n\r\n")
		go func() { _, _ = io.Copy(client, upstream) }()
		_, _ = io.Copy(upstream, client)
	}))
	t.Cleanup(proxy.Close)
	s.proxyURL = proxy.URL
	return s
}

// sign returns the body of a message. See "Verifying the signatures of Amazon SNS messages" in the
// SNS Developer Guide.
func (s *fakeSNS) sign(t *testing.T, m map[string]string) string {
	t.Helper()
	m["MessageId"], m["Timestamp"] = rand.Text(), time.Now().UTC().Format("2006-01-02T15:04:05.000Z")
	digest := sha256.New()
	for _, name := range []string{"Message", "MessageId", "SubscribeURL", "Timestamp", "Token", "TopicArn", "Type"} {
		if value, ok := m[name]; ok {
			fmt.Fprintf(digest, "%s\n%s\n", name, value)
		}
	}
	signature, err := rsa.SignPKCS1v15(rand.Reader, s.key, crypto.SHA256, digest.Sum(nil))
	must(t, "sign the message", err)
	m["SignatureVersion"], m["Signature"] = "2", base64.StdEncoding.EncodeToString(signature)
	m["SigningCertURL"] = "https://" + snsHost + "/SimpleNotificationService-f3ecfb72.pem"
	body, err := json.Marshal(m)
	must(t, "encode the message", err)
	return string(body)
}

// post signs a message and posts it with the headers that SNS sends. See "HTTP/HTTPS headers" in
// the SNS Developer Guide.
func (s *fakeSNS) post(t *testing.T, n *appliancetest.Node, m map[string]string) {
	t.Helper()
	body := s.sign(t, m)
	status, text := n.RequestWithoutDefaultHeaders(http.MethodPost, "/hooks/email", body,
		"Content-Type", "text/plain; charset=UTF-8",
		"X-Amz-Sns-Message-Type", m["Type"], "X-Amz-Sns-Message-Id", m["MessageId"], "X-Amz-Sns-Topic-Arn",
		m["TopicArn"])
	if status != 200 {
		t.Fatalf("post %s: got %d %s", m["Type"], status, text)
	}
}

const sesTopic = "arn:aws:sns:eu-west-1:123456789012:mail"

func startProcessWithSES(t *testing.T, settings ...string) (*fakeSNS, *appliancetest.Process) {
	sns := startFakeSNS(t)
	relay := fakes.NewSMTPServer(t, fakes.SMTPOptions{NoTLS: true, NoAuth: true}, nil, nil)
	settings = append(settings, "SSL_CERT_FILE="+sns.certFile,
		"FOREBAY_CHANNELS_PROXY_URL="+sns.proxyURL,
		"FOREBAY_CHANNELS_WEBHOOK_ALLOW_CIDRS=[0.0.0.0/0]",
		"FOREBAY_CHANNELS_BOUNCES_SES_TOPIC="+sesTopic,
		"FOREBAY_CHANNELS_EMAIL_ENABLED=true", "FOREBAY_CHANNELS_EMAIL_HOST=127.0.0.1",
		fmt.Sprint("FOREBAY_CHANNELS_EMAIL_PORT=", relay.Port()),
		"FOREBAY_CHANNELS_EMAIL_TLS=none", "FOREBAY_CHANNELS_EMAIL_FROM=noreply@example.org")
	return sns, appliancetest.StartProcess(t, filepath.Join(t.TempDir(), "data"), settings...)
}

// This is the part of TestEveryHookToleratesInvalidValues for Amazon SES.
func TestSESNotificationsWithInvalidValuesAreNotRetried(t *testing.T) {
	t.Parallel()
	sns, p := startProcessWithSES(t, "FOREBAY_RATE_LIMITING_ENABLED=false",
		"FOREBAY_DATABASE_URL="+pgtest.StartPostgres(t).URL())
	send := sendEmailFor(p.AsNode(), func(content string) acceptance.RequestInputs {
		content = strings.ToValidUTF8(content, `\ud800`) // an SNS message is valid UTF-8
		return acceptance.RequestInputs{Headers: map[string]string{"X-Amz-Sns-Message-Type": "Notification"},
			Body: sns.sign(t, map[string]string{"Type": "Notification", "TopicArn": sesTopic,
				"Message": content})}
	})
	hookSample{"POST /hooks/email", `{"bounce":{"bounceType":"«Permanent»","bouncedRecipients":[
		{"emailAddress":"«$TO»","status":"«5.1.1»","diagnosticCode":"smtp; «550»"}]},
		"mail":{"messageId":"«$PROVIDER_ID»","headers":[{"name":"Message-ID","value":"«a»"}]}}`,
		escapeJSON, send}.attack(t, p.AsNode())
}

// The test's notifications are modeled on the section "Amazon SNS notification contents for Amazon
// SES" in the SES Developer Guide.
func TestSESNotificationsAreApplied(t *testing.T) {
	t.Parallel()
	const topic = sesTopic
	sns, p := startProcessWithSES(t)
	n := p.AsNode()
	sns.post(t, n, map[string]string{"Type": "SubscriptionConfirmation", "TopicArn": topic, "Token": "2336",
		"Message":      "You have chosen to subscribe.",
		"SubscribeURL": "https://" + snsHost + "/?Action=ConfirmSubscription&TopicArn=" + topic + "&Token=2336"})
	if !sns.isSubscribed.Load() {
		t.Error("the subscription was not confirmed")
	}
	for _, c := range []struct {
		address, fields, wantStatus string
		wantSuppressed              bool
	}{
		{"gone@example.org",
			`"notificationType":"Bounce","bounce":{"bounceType":"Permanent","bounceSubType":"General","bouncedRecipients":[
			{"emailAddress":"gone@example.org","action":"failed","status":"5.1.1","diagnosticCode":"smtp; 550 5.1.1 user unknown"}]}`, "undelivered", true},
		{"full@example.org",
			`"notificationType":"Bounce","bounce":{"bounceType":"Transient","bounceSubType":"MailboxFull","bouncedRecipients":[
			{"emailAddress":"full@example.org"}]}`, "undelivered", false},
		{"fan@example.org",
			`"notificationType":"Complaint","complaint":{"complaintFeedbackType":"not-spam","complainedRecipients":[
			{"emailAddress":"fan@example.org"}]}`, "sent", false},
	} {
		id := n.MustSubmit(acceptance.EmailTo(c.address))
		n.WaitForStatus(id, "sent")
		sns.post(t, n, map[string]string{"Type": "Notification", "TopicArn": topic,
			"Message": `{` + c.fields + `,"mail":{"messageId":"0000013786","headers":[{"name":"Message-ID","value":"<` +
				id + `@example.org>"}]}}`})
		if status, suppressed := n.GetMessage(id).Status, isSuppressed(n, c.address); status != c.wantStatus ||
			suppressed != c.wantSuppressed {
			t.Errorf("%s: got the status %s and suppressed = %v", c.address, status, suppressed)
		}
	}
}
