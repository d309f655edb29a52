// Package web serves Forebay's own two pages: the status page for operators, and the portal in
// which a platform's customers manage their webhook endpoints. Both are embedded static files. They
// have no build step and load nothing from other sites.
//
// # Status page
//
// The status page has four views: health and deliveries at /, the accounts at /accounts, message
// search at /messages, and the node's internals at /node. ?id= selects an account or a message.
// Its design and its words for deliveries are the portal's: it loads portal.css, components.js and
// status.js.
//
// The page uses only routes of the listener that serves it: /events for the live status,
// /history.json for the last hour, /login, and /admin/v1 for the actions of a logged-in operator.
// All of its URLs are relative, so a proxy may serve it under a path prefix.
//
//	embed.go              Handler, caching and security headers
//	status.d.ts           types of the status, for the type check
//	static/app.js         entry point; chart history
//	static/router.js      switching between the views
//	static/feed.js        live status over server-sent events
//	static/latest.js      requests that later ones supersede
//	static/admin.js       login and admin API client
//	static/health.js      health headline and alert titles
//	static/deliveries.js  sent, failed and waiting messages by channel
//	static/accounts.js    usage and problems of each account
//	static/account.js     page of one account
//	static/alerts.js      alerts below the headline
//	static/nodes.js       table of the cluster's nodes
//	static/pipeline.js    the node's stages; panels for intake, WAL and store
//	static/pressure.js    panel for resource pressure
//	static/providers.js   panel for providers
//	static/breakers.js    panel for circuit breakers
//	static/limiter.js     panel for rate limits
//	static/config.js      panel for the configuration
//	static/audit.js       audit log
//	static/chart.js       time series charts
//	static/endpoints.js   failing webhook receivers, endpoints and accounts
//	static/shortlist.js   lists that show the worst few items and count the others
//	static/table.js       tables of messages, in which an event stands for its deliveries
//	static/outcome.js     whether a message arrived, why not, and what happens next
//	static/content.js     message content and email preview
//	static/causes.js      plain explanations of error messages
//
// These files make up the messages view:
//
//	static/messages.js         switching between the search and one message
//	static/message-search.js   list of messages
//	static/message-filters.js  form of the search
//	static/message-page.js     loading one message, and the actions on it
//	static/message-details.js  rendering one message
//	static/message-resend.js   confirmation before a resend
//
// # Portal
//
// The portal is served at /portal/ on the public listener. It uses only /v1, and authenticates with
// the API key from its link. It shares dom.js, format.js, latest.js, timeline.js and shared.css
// with the status page.
//
//	portal.go             PortalHandler
//	settings.go           configuration and its validation
//	color.go              theme from the brand color
//	portal/app.js         entry point; routing and polling
//	portal/api.js         API key and API client
//	portal/components.js  shared UI components
//	portal/status.js      status texts for endpoints and deliveries
//	portal/overview.js    list of endpoints
//	portal/endpoint.js    view of one endpoint
//	portal/form.js        adding and editing an endpoint
//	portal/deliveries.js  list of deliveries
//	portal/delivery.js    details of one delivery
//	portal/search.js      filtering deliveries and finding them by ID
//	portal/headers.js     custom headers in the endpoint form
//	portal/catalog.js     event catalog
//	portal/resend.js      resending missed events
//	portal/signing.js     signing secret and sample verification code
//
// # API reference
//
// In development mode, the public listener also serves the OpenAPI document as a page, at /docs.
// The viewer comes from a Go module; see docs.go.
package web
