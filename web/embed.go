// Package web is the status page and the page for customers: static files, with no build step and
// nothing fetched from other sites.
//
// The status page (static/) has two views: the status at /, and messages at /messages, where ?id=
// names one of them. It uses only routes of the same listener: /events for the live status,
// /history.json for the last hour, /login, and /admin/v1 for what an operator does after that. All
// of its addresses are relative, so a proxy may serve it below a path.
//
// The page for a platform's customers (portal/) is at /portal/ on the public listener. It uses only
// /v1, with the key from its link, and borrows some files of the status page.
//
// Where a change of that page belongs:
//
//	what the platform can set, how it is served   settings.go, colour.go, portal.go
//	the link's key, requests                      portal/api.js
//	which view is shown, and asking again         portal/app.js
//	how an endpoint or a delivery is doing        portal/state.js
//	the list of endpoints, one endpoint           portal/overview.js, endpoint.js
//	adding and changing one                       portal/form.js
//	deliveries, sending them again                portal/deliveries.js, resend.js
//	the secret, and the code that checks it       portal/signing.js
package web

import (
	"bytes"
	"crypto/sha256"
	"embed"
	"encoding/hex"
	"io/fs"
	"mime"
	"net/http"
	"path"
	"time"

	"github.com/julienschmidt/httprouter"
)

//go:embed static
var static embed.FS

const cspNone = "'none'"

// contentSecurityPolicy lets a page use its own files and routes, and nothing else. Only these sites may
// show it in a frame.
func contentSecurityPolicy(frameAncestors string) string {
	return "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; " +
		"connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors " + frameAncestors +
		"; require-trusted-types-for 'script'"
}

// emailPreviewCSP is for the frame that shows a mail's HTML: it may style itself, and load nothing.
const emailPreviewCSP = "sandbox allow-same-origin; default-src 'none'; style-src 'unsafe-inline'; " +
	"img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'self'"

type asset struct {
	body        []byte
	contentType string
	etag        string
	csp         string
}

func newAsset(contentType string, body []byte) asset {
	sum := sha256.Sum256(body)
	return asset{body, contentType, `"` + hex.EncodeToString(sum[:12]) + `"`, contentSecurityPolicy(cspNone)}
}

func mustLoadAsset(files embed.FS, name string) asset {
	body, err := files.ReadFile(name)
	if err != nil {
		panic(err) // it is part of the binary
	}
	return newAsset(mime.TypeByExtension(path.Ext(name)), body)
}

// Handler serves the page at / and /messages, and its files under /assets/. A browser asks
// each time whether a file has changed, so that a page never meets the files of
// another version.
func Handler() http.Handler {
	names, err := fs.Glob(static, "static/*")
	if err != nil {
		panic(err) // the pattern is a constant
	}
	router := &httprouter.Router{}
	serve := func(path string, f asset) {
		router.Handler(http.MethodGet, path, f)
		router.Handler(http.MethodHead, path, f)
	}
	for _, name := range names {
		f := mustLoadAsset(static, name)
		if name == "static/mail.html" {
			f.csp = emailPreviewCSP
		}
		if name == "static/index.html" {
			f.csp += "; frame-src 'self'"
			serve("/", f)
			serve("/messages", f) // its code looks at the address
			continue
		}
		serve("/assets/"+path.Base(name), f)
	}
	return router
}

func (a asset) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h := w.Header()
	h.Set("Content-Type", a.contentType)
	h.Set("Cache-Control", "no-cache")
	h.Set("ETag", a.etag)
	h.Set("Content-Security-Policy", a.csp)
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Cross-Origin-Opener-Policy", "same-origin")
	http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(a.body))
}
