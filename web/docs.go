package web

import (
	_ "embed"
	"html/template"
	"net/http"

	"github.com/swaggest/swgui"
	"github.com/swaggest/swgui/v5emb"
)

// docsCSP allows the inline script, styles and images of Swagger UI, but no other origin.
const docsCSP = "default-src 'self' 'unsafe-inline'; img-src 'self' data:; frame-ancestors 'none'"

var (
	//go:embed docs/ndjson.js
	docsScript template.HTML
	//go:embed docs/phone.css
	docsStyle template.HTML
)

// DocsHandler serves Swagger UI for /openapi.yaml at /docs, and its files under /docs/. The page
// needs no login, so it contains no API key. It takes one from the URL's fragment, if there is one.
func DocsHandler() http.Handler {
	viewer := v5emb.NewHandlerWithConfig(swgui.Config{
		Title: "Forebay API", SwaggerJSON: "/openapi.yaml", BasePath: "/docs",
		AppendHead: `<meta name="viewport" content="width=device-width, initial-scale=1">` +
			"<style>" + docsStyle + "</style><script>" + docsScript + "</script>",
		// The values are JavaScript. See
		// https://swagger.io/docs/open-source-tools/swagger-ui/usage/configuration.
		SettingsUI: map[string]string{
			"tryItOutEnabled": "true",
			"deepLinking":     "false", // it would overwrite the fragment
			"plugins":         "[SwaggerUIBundle.plugins.DownloadUrl, ndjsonPlugin]",
			"onComplete":      `() => location.hash && ui.preauthorizeApiKey("key", location.hash.slice(1))`,
		},
	})
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Content-Security-Policy", docsCSP)
		viewer.ServeHTTP(w, r)
	})
}
