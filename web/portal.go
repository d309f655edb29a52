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

// borrowed are the files of the status page that the page for customers uses, too.
var borrowed = []string{"static/dom.js", "static/words.js", "static/story.js", "static/parts.css"}

// logoPolicy keeps a logo with a script in it harmless for whoever opens it by itself.
const logoPolicy = "default-src 'none'; style-src 'unsafe-inline'; img-src data:; sandbox"

// portal is the page for customers.
type portal struct {
	settings func() PortalSettings
	assets   map[string]file // by their paths
	index    string          // with places for what the settings say
}

// Portal serves the page for a platform's customers at /portal/, as the settings are at that
// moment. The files have the same folders below /portal/assets/ as here.
func Portal(settings func() PortalSettings) http.Handler {
	p := &portal{settings: settings, assets: map[string]file{}}
	own, err := fs.Glob(portalFiles, "portal/*")
	if err != nil {
		panic(err) // the pattern is a constant
	}
	for _, name := range own {
		if f := embedded(portalFiles, name); name == "portal/index.html" {
			p.index = string(f.body)
		} else {
			p.assets["/portal/assets/"+name] = f
		}
	}
	for _, name := range borrowed {
		p.assets["/portal/assets/"+name] = embedded(static, name)
	}
	return p
}

func (p *portal) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s := p.settings()
	f := p.assets[r.URL.Path]
	switch r.URL.Path {
	case "/portal/":
		f = newFile("text/html; charset=utf-8", []byte(p.page(&s)))
		f.policy = policyWithin(cmp.Or(strings.Join(s.FrameAncestors, " "), nowhere))
	case "/portal/theme.css":
		f = newFile("text/css; charset=utf-8", []byte(theme(s.Colour)))
	case "/portal/logo":
		logo, _ := s.ReadLogo() // the configuration's check has told the operator
		f = newFile(s.logoKind(), logo)
		f.policy = logoPolicy
	}
	if len(f.body) == 0 {
		http.NotFound(w, r)
		return
	}
	f.ServeHTTP(w, r)
}

// page returns the page with the platform's name and logo, so that they are there before any
// script has run, and also if the link has expired.
func (p *portal) page(s *PortalSettings) string {
	logo, icon := "", "assets/portal/icon.svg"
	if s.LogoFile != "" {
		logo, icon = `<img src="logo" alt="">`, "logo"
	}
	places := strings.NewReplacer("{name}", html.EscapeString(s.Name), "{logo}", logo, "{icon}", icon)
	return places.Replace(p.index)
}
