package web

import (
	"crypto/sha256"
	"embed"
	"encoding/hex"
	"io/fs"
	"mime"
	"net/http"
	"path"
	"strconv"
	"strings"

	"github.com/julienschmidt/httprouter"
)

//go:embed static
var staticFiles embed.FS

// portalDesign lists the portal's files that the status page also uses.
var portalDesign = []string{"portal/portal.css", "portal/components.js", "portal/status.js"}

const cspNone = "'none'"

// contentSecurityPolicy returns a policy that allows a page to load resources only from its own
// origin. frameAncestors lists, in CSP syntax, the sites that may embed the page. Pass cspNone to
// forbid embedding.
func contentSecurityPolicy(frameAncestors string) string {
	return "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; " +
		"connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors " + frameAncestors +
		"; require-trusted-types-for 'script'"
}

// emailPreviewCSP is the policy of the iframe that previews an email's HTML. It allows inline
// styles and data: images, but no scripts and no network requests.
const emailPreviewCSP = "sandbox allow-same-origin; default-src 'none'; style-src 'unsafe-inline'; " +
	"img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'self'"

// asset is an in-memory file that is served with its own Content-Security-Policy.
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
		panic(err) // cannot happen, because the file is embedded in the binary
	}
	return newAsset(mime.TypeByExtension(path.Ext(name)), body)
}

// Handler serves the status page and its files, which are under /assets/. Browsers must
// revalidate every file on each use, so that a page never mixes files from different versions.
func Handler() http.Handler {
	names, err := fs.Glob(staticFiles, "static/*")
	if err != nil {
		panic(err) // cannot happen: Glob fails only if the pattern is malformed
	}

	router := &httprouter.Router{}
	serve := func(path string, file asset) {
		router.Handler(http.MethodGet, path, file)
		router.Handler(http.MethodHead, path, file)
	}

	for _, name := range names {
		file := mustLoadAsset(staticFiles, name)
		if name == "static/email-preview.html" {
			file.csp = emailPreviewCSP
		}
		if name == "static/index.html" {
			file.csp += "; frame-src 'self'"
			serve("/", file)
			// All views are the same page; router.js picks the view from the URL.
			serve("/accounts", file)
			serve("/messages", file)
			serve("/node", file)
			continue
		}
		serve("/assets/"+name, file)
	}

	for _, name := range portalDesign {
		serve("/assets/"+name, mustLoadAsset(portalFiles, name))
	}
	return router
}

// ServeHTTP sends the whole file, or 304 if the client has the current version. It ignores Range,
// as RFC 9110, section 14.2 permits: the files are small, and http.ServeContent would let an
// unauthenticated client request thousands of ranges at once.
func (a asset) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	h := w.Header()
	h.Set("Content-Type", a.contentType)
	h.Set("Cache-Control", "no-cache")
	h.Set("ETag", a.etag)
	h.Set("Content-Security-Policy", a.csp)
	h.Set("X-Content-Type-Options", "nosniff")
	h.Set("Referrer-Policy", "no-referrer")
	h.Set("Cross-Origin-Opener-Policy", "same-origin")
	if strings.Contains(r.Header.Get("If-None-Match"), a.etag) {
		w.WriteHeader(http.StatusNotModified)
		return
	}
	h.Set("Content-Length", strconv.Itoa(len(a.body)))
	if r.Method != http.MethodHead {
		_, _ = w.Write(a.body) // fails only if the client has disconnected
	}
}
