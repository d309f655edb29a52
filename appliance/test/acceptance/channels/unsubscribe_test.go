package channels

import (
	"net/http"
	"regexp"
	"strings"
	"testing"

	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
)

func TestUnsubscribeWithoutPublicURLIsRefusedAndKeepsItsIdempotencyKey(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		n, file := appliancetest.StartWithoutFileWatch(t, "")
		reloadWith := func(settings string) {
			file.Write("channels: {capture: true}\n" + settings)
			n.ReloadConfig()
		}
		const withURL = "http: {public_url: https://mail.example.org}\n"
		const email = `{"channel":"email","to":"ann@example.org","subject":"s","body":"b",` +
			`"unsubscribe":true}`
		reloadWith(withURL)
		_, original := n.Submit(email)
		n.WaitForStatus(original.ID, "sent")
		reloadWith("")

		for _, route := range []struct{ path, contentType, body string }{
			{"/v1/messages", "application/json", email},
			{"/v1/messages/batch", "application/x-ndjson", email + "\n"},
			{"/v1/messages/" + original.ID + "/resend", "application/json", "{}"},
		} {
			post := func() (id, text string) {
				_, text = n.Request(http.MethodPost, route.path, route.body,
					"Content-Type", route.contentType, "Idempotency-Key", route.path)
				_, id, _ = strings.Cut(text, `"id":"`)
				id, _, _ = strings.Cut(id, `"`)
				return id, text
			}
			_, text := post()
			if !strings.Contains(text, `"status":422`) || !strings.Contains(text, "public_url") {
				t.Fatalf("%s: got %s, want a 422 that names the setting", route.path, text)
			}
			reloadWith(withURL)
			id, _ := post()
			n.WaitForStatus(id, "sent")
			reloadWith("")
			if replayed, text := post(); replayed != id {
				t.Errorf("%s: the retry of %s got %s", route.path, id, text)
			}
		}
	})
}

// LastEmail returns the latest email's unsubscribe link, and its source without the line breaks of
// quoted-printable.
func (f recipientsFixture) lastEmail() (link, source string) {
	emails := f.relay.RecentEmails()
	source = emails[len(emails)-1].Text
	if match := regexp.MustCompile(`List-Unsubscribe:\s+<(.+)>`).FindStringSubmatch(source); match != nil {
		link = match[1]
	}
	return link, regexp.MustCompile(`=\r?\n`).ReplaceAllString(source, "")
}

func TestPlaceholderBecomesTheUnsubscribeLink(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := newRecipientsFixture(t,
			func(c *config.Config) { c.HTTP.PublicURL = "https://example.org/r&d" })
		fields := map[string]any{"body": strings.Repeat("({{unsubscribe_url}})", 20),
			"html": `<a href="{{unsubscribe_url}}">Leave</a>`}
		f.WaitForStatus(f.send("ann", fields), "sent")
		if _, source := f.lastEmail(); strings.Count(source, "{{unsubscribe_url}}") != 21 {
			t.Errorf("an email that asks for no link was changed:\n%s", source)
		}

		fields["unsubscribe"] = true
		f.WaitForStatus(f.send("ann", fields), "sent")
		link, source := f.lastEmail()
		inHTML := `"` + strings.Replace(link, "&", "&amp;", 1) + `">Leave`
		if strings.Count(source, "("+link+")") != 20 || !strings.Contains(source, inHTML) {
			t.Errorf("the text or the HTML lacks the header's link:\n%s", source)
		}
	})
}

func TestUnsubscribePageNamesTheSender(t *testing.T) {
	testenv.SkipIfShort(t)
	acceptance.RunOnVirtualTime(t, func(t *testing.T) {
		f := newRecipientsFixture(t, withUnsubscribeLinks, func(c *config.Config) {
			c.Channels.Email.From = "Northwind <news@example.org>"
			c.Channels.Email.AllowedFrom = []string{"shop.example"}
		})
		for _, c := range []struct{ to, from, want string }{
			{"ann", "", ">Northwind<"},
			{"bob", "news@shop.example", ">news@shop.example<"},
			{"eve", `"Müller & <b>Co" <news@shop.example>`, ">Müller &amp; &lt;b&gt;Co<"},
		} {
			id := f.send(c.to, map[string]any{"unsubscribe": true, "from": c.from})
			f.WaitForStatus(id, "sent")
			link, _ := f.lastEmail()
			path := strings.TrimPrefix(link, "https://mail.example.org")
			for _, method := range []string{http.MethodGet, http.MethodPost} {
				status, page := f.RequestWithoutDefaultHeaders(method, path, "")
				if status != http.StatusOK || !strings.Contains(page, c.want) {
					t.Errorf("%s: got %d, want 200 with %s:\n%s", method, status, c.want, page)
				}
			}
		}
	})
}
