package webhook

import (
	"compress/gzip"
	"io"
	"net/http"
	"strings"
	"testing"

	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// Fetch follows redirects, applies the same URL and SSRF rules as Send, and classifies each failure
// as temporary or permanent.
func TestFetchFollowsRedirectsAndClassifiesFailures(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		fileServer := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			switch r.URL.Path {
			case "/moved":
				http.Redirect(w, r, "/file", http.StatusFound)
			case "/away":
				http.Redirect(w, r, "ftp://a.example/", http.StatusFound)
			case "/file":
				_, _ = io.WriteString(w, "content")
			case "/gone":
				w.WriteHeader(http.StatusNotFound)
			default:
				w.WriteHeader(http.StatusServiceUnavailable)
			}
		}))
		defer fileServer.Close()
		c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}})
		for path, want := range map[string]string{
			"/file": "sent", "/moved": "sent", "/away": "permanent_failure", "/gone": "permanent_failure",
			"/busy": "temporary_failure",
		} {
			content, err := c.Fetch(t.Context(), fileServer.URL+path, 7)
			if got := outcomeName(err); got != want || want == "sent" && string(content) != "content" {
				t.Errorf("%s: got %s, %v and %q, want %s", path, got, err, content, want)
			}
		}
		if _, err := c.Fetch(t.Context(), fileServer.URL+"/file", 6); outcomeName(err) != "permanent_failure" ||
			!strings.Contains(sink.AsDeliveryError(err).Text, "larger") {
			t.Errorf("a file that is too large: %v", err)
		}
		if _, err := newTestChannel(t, Config{Settings: Settings{AllowHTTP: true}}).Fetch(t.Context(),
			fileServer.URL+"/file", 7); outcomeName(err) != "permanent_failure" {
			t.Errorf("loopback address: got %v, want a permanent failure", err)
		}
	})
}

func TestFailedFetchDoesNotQuoteTheURL(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		const query = "?signature=SECRET"
		redirects := map[string]string{"/loop": "/loop", "/moved": "/abort", "/invalid": "/%zz",
			"/ftp": "ftp://a.example/", "/private": "http://10.0.0.1/"}
		server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			switch r.URL.Path {
			case "/abort":
				panic(http.ErrAbortHandler)
			case "/silent":
				<-r.Context().Done()
			default:
				w.Header().Set("Location", redirects[r.URL.Path]+query)
				w.WriteHeader(http.StatusFound)
			}
		}))
		defer server.Close()
		settings := Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}
		c := newTestChannel(t, Config{Settings: settings})
		for _, path := range strings.Fields("abort silent %zz loop moved invalid ftp private") {
			_, err := c.Fetch(t.Context(), server.URL+"/"+path+query, 7)
			cause := sink.AsDeliveryError(err).Cause
			if cause == nil || strings.Contains(err.Error()+cause.Error(), "SECRET") {
				t.Errorf("%s: got %v, want a cause without the URL", path, cause)
			}
		}
	})
}

func TestFetchAttachmentRemovesContentEncoding(t *testing.T) {
	const maxBytes = 1000
	compress := func(text string) string {
		var b strings.Builder
		w := gzip.NewWriter(&b)
		_, _ = io.WriteString(w, text)
		_ = w.Close()
		return b.String()
	}
	file := strings.Repeat("x", maxBytes)
	compressed := compress(file)

	for name, test := range map[string]struct {
		filename, encoding, body string
		outcome, want            string // want is the file, or a part of the error's text
	}{
		"gzip":              {"a.csv", "gzip", compressed, "sent", file},
		"x-gzip":            {"a.csv", "X-Gzip", compressed, "sent", file},
		"list":              {"a.csv", "aws-chunked, gzip", compressed, "sent", file},
		"no encoding":       {"a.csv", "", compressed, "sent", compressed},
		"not a coding":      {"a.csv", "UTF-8", file, "sent", file},
		"gzip file":         {"a.tar.GZ", "gzip", compressed, "sent", compressed},
		"too large":         {"a.csv", "gzip", compress(file + "x"), "permanent_failure", "larger"},
		"endless nothing":   {"a.csv", "gzip", strings.Repeat(compress(""), 100), "permanent_failure", "larger"},
		"not gzip":          {"a.csv", "gzip", file, "permanent_failure", "its content is not"},
		"other compression": {"a.csv", "br", file, "permanent_failure", "not supported"},
		"cut off":           {"a.csv", "gzip", compressed[:len(compressed)/2], "temporary_failure", "lost"},
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
					w.Header().Set("Content-Encoding", test.encoding)
					_, _ = io.WriteString(w, test.body)
				}))
				defer server.Close()
				c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}})

				var got strings.Builder
				a := &message.Attachment{Filename: test.filename, URL: server.URL}
				err := c.FetchAttachment(t.Context(), &got, a, maxBytes)

				switch {
				case outcomeName(err) != test.outcome, got.Len() > maxBytes:
					t.Errorf("got %s (%v) and %d bytes, want %s", outcomeName(err), err, got.Len(), test.outcome)
				case err == nil && got.String() != test.want:
					t.Errorf("got %q, want %q", got.String(), test.want)
				case err != nil && !strings.Contains(sink.AsDeliveryError(err).Text, test.want):
					t.Errorf("got the error %q, want %q", sink.AsDeliveryError(err).Text, test.want)
				}
			})
		})
	}
}

func TestFetchAttachmentRejectsWhatCannotBeTheFile(t *testing.T) {
	const html, page = "text/html; charset=utf-8", "<!DOCTYPE html>\n<title>Sign in</title>"
	for name, test := range map[string]struct {
		filename, contentType, label, body string
		wantError                          string
	}{
		"login page":        {"a.pdf", "", html, page, "web page"},
		"byte order mark":   {"a.csv", "", "Text/HTML", "\uFEFF\n" + page, "web page"},
		"XHTML":             {"a.pdf", "", "application/xhtml+xml", `<?xml version="1.0"?><html>`, "web page"},
		"empty PDF":         {"a.PDF", "", "application/pdf", "", "empty PDF"},
		"empty PDF by type": {"invoice", "application/pdf", html, "", "empty PDF"},
		"mislabeled PDF":    {"a.pdf", "", html, "%PDF-1.7" + strings.Repeat("x", 2*sniffBytes), ""},
		"mislabeled XML":    {"a.xml", "", html, `<?xml version="1.0"?><Invoice>`, ""},
		"table as HTML":     {"a.xls", "", "application/vnd.ms-excel", page, ""},
		"HTML by name":      {"a.HTM", "", html, page, ""},
		"HTML by type":      {"receipt", html, html, page, ""},
		"empty list":        {"a.csv", "", "text/csv", "", ""},
	} {
		t.Run(name, func(t *testing.T) {
			sim.Run(t, func(t *testing.T) {
				server := sim.NewServer(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
					w.Header().Set("Content-Type", test.label)
					_, _ = io.WriteString(w, test.body)
				}))
				defer server.Close()
				c := newTestChannel(t, Config{Settings: Settings{AllowCIDRs: loopbackPrefixes, AllowHTTP: true}})

				var got strings.Builder
				a := &message.Attachment{Filename: test.filename, ContentType: test.contentType, URL: server.URL}
				err := c.FetchAttachment(t.Context(), &got, a, 1<<20)

				if test.wantError == "" {
					if err != nil || got.String() != test.body {
						t.Errorf("got %q and %v, want the file", got.String(), err)
					}
				} else if outcomeName(err) != "permanent_failure" ||
					!strings.Contains(sink.AsDeliveryError(err).Text, test.wantError) {
					t.Errorf("got %s (%v), want a permanent failure with %q", outcomeName(err), err, test.wantError)
				}
			})
		})
	}
}
