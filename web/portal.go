package web

import (
	"cmp"
	"embed"
	"html"
	"io/fs"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
)

//go:embed portal
var portalFiles embed.FS

// sharedAssets are the status page's files that the portal also uses.
var sharedAssets = []string{
	"static/dom.js", "static/format.js", "static/latest.js", "static/timeline.js",
	"static/shared.css",
}

// logoCSP prevents scripts in an SVG logo from running if the logo's URL is opened directly.
const logoCSP = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; sandbox"

// portalHandler serves the portal's page, theme, logo and assets.
type portalHandler struct {
	settings      func() PortalSettings
	assets        map[string]asset           // by URL path
	indexTemplate string                     // index.html, with the placeholders of renderIndex
	logo          atomic.Pointer[cachedLogo] // nil until the logo is first requested
}

// cachedLogo is the logo as it was when the file had the given metadata.
type cachedLogo struct {
	file  fs.FileInfo
	asset asset
}

// PortalHandler serves the customer portal at /portal/. It calls the settings function for every
// request, so configuration changes apply immediately. The files in this package's static/ and
// portal/ directories are served under /portal/assets/.
func PortalHandler(settings func() PortalSettings) http.Handler {
	p := &portalHandler{settings: settings, assets: map[string]asset{}}
	names, err := fs.Glob(portalFiles, "portal/*")
	if err != nil {
		// Unreachable: Glob fails only for a malformed pattern, and this pattern is valid.
		panic(err)
	}
	for _, name := range names {
		if file := mustLoadAsset(portalFiles, name); name == "portal/index.html" {
			p.indexTemplate = string(file.body)
		} else {
			p.assets["/portal/assets/"+name] = file
		}
	}
	for _, name := range sharedAssets {
		p.assets["/portal/assets/"+name] = mustLoadAsset(staticFiles, name)
	}
	return p
}

func (p *portalHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s := p.settings()
	file := p.assets[r.URL.Path]
	switch r.URL.Path {
	case "/portal/":
		file = newAsset("text/html; charset=utf-8", []byte(p.renderIndex(&s)))
		file.csp = contentSecurityPolicy(cmp.Or(strings.Join(s.FrameAncestors, " "), cspNone))
	case "/portal/theme.css":
		file = newAsset("text/css; charset=utf-8", []byte(themeCSS(s.Color)))
	case "/portal/logo":
		file = p.loadLogo(&s)
	}
	if len(file.body) == 0 {
		http.NotFound(w, r)
		return
	}
	file.ServeHTTP(w, r)
}

// loadLogo returns the logo, or an empty asset if there is none. It reads the file only if the file
// has changed, because the logo is served without authentication. Errors are ignored here, because
// configuration validation reports an unreadable logo to the operator.
func (p *portalHandler) loadLogo(s *PortalSettings) asset {
	file, err := os.Stat(s.LogoFile)
	if err != nil {
		return asset{}
	}
	if c := p.logo.Load(); c != nil && os.SameFile(c.file, file) &&
		c.file.ModTime().Equal(file.ModTime()) && c.file.Size() == file.Size() {
		return c.asset
	}
	content, err := s.ReadLogo()
	if err != nil {
		return asset{}
	}
	logo := newAsset(s.logoContentType(), content)
	logo.csp = logoCSP
	p.logo.Store(&cachedLogo{file, logo})
	return logo
}

// renderIndex returns index.html with the platform's name and logo filled in. Rendering them on the
// server makes them visible before any script runs, and even if the portal link has expired.
func (p *portalHandler) renderIndex(s *PortalSettings) string {
	logo, icon := "", "assets/portal/icon.svg"
	if s.LogoFile != "" {
		logo, icon = `<img src="logo" alt="">`, "logo"
	}
	secretText := "hidden"
	if s.ShowsSecretText {
		secretText = ""
	}
	placeholders := strings.NewReplacer("{name}", html.EscapeString(s.Name), "{logo}", logo,
		"{icon}", icon, "{secret-text}", secretText)
	return placeholders.Replace(p.indexTemplate)
}
