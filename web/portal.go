package web

import (
	"cmp"
	"embed"
	"html"
	"io/fs"
	"net/http"
	"strings"
)

//go:embed portal
var portalFiles embed.FS

// sharedAssets are the files of the status page that the page for customers uses, too.
var sharedAssets = []string{"static/dom.js", "static/words.js", "static/story.js", "static/parts.css"}

// logoCSP keeps a logo with a script in it harmless for whoever opens it by itself.
const logoCSP = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; sandbox"

// portalHandler is the page for customers.
type portalHandler struct {
	settings      func() PortalSettings
	assets        map[string]asset // by their paths
	indexTemplate string           // with places for what the settings say
}

// PortalHandler serves the page for a platform's customers at /portal/, as the settings are at that
// moment. The files have the same folders below /portal/assets/ as here.
func PortalHandler(settings func() PortalSettings) http.Handler {
	p := &portalHandler{settings: settings, assets: map[string]asset{}}
	names, err := fs.Glob(portalFiles, "portal/*")
	if err != nil {
		panic(err) // the pattern is a constant
	}
	for _, name := range names {
		if f := mustLoadAsset(portalFiles, name); name == "portal/index.html" {
			p.indexTemplate = string(f.body)
		} else {
			p.assets["/portal/assets/"+name] = f
		}
	}
	for _, name := range sharedAssets {
		p.assets["/portal/assets/"+name] = mustLoadAsset(static, name)
	}
	return p
}

func (p *portalHandler) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s := p.settings()
	f := p.assets[r.URL.Path]
	switch r.URL.Path {
	case "/portal/":
		f = newAsset("text/html; charset=utf-8", []byte(p.renderIndex(&s)))
		f.csp = contentSecurityPolicy(cmp.Or(strings.Join(s.FrameAncestors, " "), cspNone))
	case "/portal/theme.css":
		f = newAsset("text/css; charset=utf-8", []byte(themeCSS(s.Color)))
	case "/portal/logo":
		logo, _ := s.ReadLogo() // the configuration's check has told the operator
		f = newAsset(s.logoContentType(), logo)
		f.csp = logoCSP
	}
	if len(f.body) == 0 {
		http.NotFound(w, r)
		return
	}
	f.ServeHTTP(w, r)
}

// renderIndex returns the page with the platform's name and logo, so that they are there before any
// script has run, and also if the link has expired.
func (p *portalHandler) renderIndex(s *PortalSettings) string {
	logo, icon := "", "assets/portal/icon.svg"
	if s.LogoFile != "" {
		logo, icon = `<img src="logo" alt="">`, "logo"
	}
	placeholders := strings.NewReplacer("{name}", html.EscapeString(s.Name), "{logo}", logo, "{icon}", icon)
	return placeholders.Replace(p.indexTemplate)
}
