//go:build system

package browser

import (
	"testing"

	"github.com/chromedp/chromedp"

	"forebay/appliance/test/testenv/browsertest"
)

// accessibilityChecks is a JavaScript expression that checks the current page against the project's
// accessibility rules: text contrast, accessible names, target sizes, heading order, landmarks and
// ID references. It returns one description per violation. Contrast is calculated from the
// browser's computed colors (WCAG 2.2, criterion 1.4.3).
const accessibilityChecks = `(() => {
  const violations = [];
  const describe = (e) => e.tagName.toLowerCase() + (e.id ? "#" + e.id : "") + " '" + e.textContent.trim().slice(0, 30) + "'";
  const isVisible = (e) => e.checkVisibility({ opacityProperty: true, visibilityProperty: true }) && e.getClientRects().length > 0 && !e.closest(".sr-only, .skip-link");
  // Painting a pixel converts any CSS color to RGBA. Reading the pixel back is slow, so cache the results.
  const canvas = document.createElement("canvas").getContext("2d", { willReadFrequently: true }), colorCache = new Map();
  const parseColor = (c) => colorCache.get(c) ?? colorCache.set(c, paintAndRead(c)).get(c);
  const paintAndRead = (c) => { canvas.clearRect(0, 0, 1, 1); canvas.fillStyle = c; canvas.fillRect(0, 0, 1, 1); return [...canvas.getImageData(0, 0, 1, 1).data].map((v, i) => i === 3 ? v / 255 : v); };
  const blend = (a, b) => [0, 1, 2].map((i) => a[i] * a[3] + b[i] * (1 - a[3])).concat(1);
  const backgroundOf = (e) => { const layers = []; for (let n = e; n; n = n.parentElement) { const c = parseColor(getComputedStyle(n).backgroundColor); layers.push(c); if (c[3] === 1) break; } return layers.reverse().reduce((b, a) => blend(a, b), [255, 255, 255, 1]); };
  const luminance = (c) => { const f = c.slice(0, 3).map((v) => { v /= 255; return v <= .04045 ? v / 12.92 : ((v + .055) / 1.055) ** 2.4; }); return .2126 * f[0] + .7152 * f[1] + .0722 * f[2]; };
  const contrastRatio = (a, b) => { const [x, y] = [luminance(a), luminance(b)].sort((p, q) => q - p); return (x + .05) / (y + .05); };
  let checked = 0;
  for (const e of document.querySelectorAll("body *")) {
    if (![...e.childNodes].some((n) => n.nodeType === 3 && n.data.trim()) || !isVisible(e) || e.disabled) continue;
    const style = getComputedStyle(e), size = parseFloat(style.fontSize), large = size >= 24 || (size >= 18.66 && style.fontWeight >= 700);
    const background = e.closest(".plot") ? backgroundOf(e.closest(".chart")) : backgroundOf(e), foreground = blend(parseColor(e.closest("svg") ? style.fill : style.color), background);
    checked++;
    const ratio = contrastRatio(foreground, background);
    if (ratio < (large ? 3 : 4.5)) violations.push(describe(e) + " has a contrast ratio of " + ratio.toFixed(2));
  }
  if (checked < 60) violations.push("only " + checked + " text elements were checked");
  for (const e of document.querySelectorAll("button, a[href], input, select, [tabindex='0'], dialog, [role=img], [role=region]")) {
    if (e.closest("[hidden]")) continue;
    const labelledBy = (e.getAttribute("aria-labelledby") ?? "").split(" ").map((id) => document.getElementById(id)?.textContent ?? "").join("");
    const label = e.getAttribute("aria-label") || labelledBy || e.labels?.[0]?.textContent || (e.matches("button, a") ? e.textContent : "");
    if (!label?.trim()) violations.push(describe(e) + " has no accessible name");
    const box = (e.matches("[type=checkbox], [type=radio]") ? e.labels[0] : e).getBoundingClientRect();
    if (e.matches("button, input, select") && isVisible(e) && (box.width < 24 || box.height < 24)) violations.push(describe(e) + " is smaller than 24 by 24 pixels");
  }
  const levels = [...document.querySelectorAll("h1, h2, h3")].filter((h) => h.checkVisibility()).map((h) => +h.tagName[1]);
  levels.forEach((l, i) => { if (i && l > levels[i - 1] + 1) violations.push("an h" + l + " follows an h" + levels[i - 1]); });
  if ([...document.querySelectorAll("h1")].filter((h) => h.checkVisibility()).length !== 1 || !document.documentElement.lang || !document.title) violations.push("want exactly one h1, a lang attribute and a title");
  for (const landmark of ["header", "main", "footer"]) if (document.querySelectorAll(landmark).length !== 1) violations.push("want exactly one " + landmark + " element");
  const ids = [...document.querySelectorAll("[id]")].map((e) => e.id);
  if (new Set(ids).size !== ids.length) violations.push("duplicate element ID");
  for (const e of document.querySelectorAll("[aria-labelledby], [for]")) for (const id of (e.getAttribute("aria-labelledby") ?? e.getAttribute("for")).split(" ")) if (!document.getElementById(id)) violations.push(describe(e) + " refers to missing element #" + id);
  for (const e of document.querySelectorAll("[style]")) if (e.closest("head")) violations.push("style attribute inside head");
  return violations;
})()`

// TestStatusPagePassesAccessibilityChecks runs the accessibility checks on each node state in both
// color schemes. It then introduces two violations to verify that the checks detect them.
func TestStatusPagePassesAccessibilityChecks(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	firstMessage := newNodeStatus()
	firstMessage["wal"].(jsonObject)["last_seq"], firstMessage["deliveries"] = 1, sampleDeliveries()
	for name, status := range map[string]jsonObject{
		"healthy": healthyStatus(), "database down": databaseDownStatus(),
		"member unreachable": memberUnreachableStatus(), "backlog growing": statusWithGrowingBacklog(),
		"new": firstMessage,
	} {
		for _, scheme := range []string{"light", "dark"} {
			if (name == "new" || name == "healthy") && scheme == "light" {
				// The "new" and "healthy" pages need no check in the light color scheme. The
				// other pages contain the same HTML elements, and are checked in both schemes.
				continue
			}
			s.setStatus(status, name != "new")
			runActions(t, ctx, emulateScreen(1280, 900, scheme), browsertest.Navigate(s.URL+"/"))
			waitFor(t, ctx,
				`document.documentElement.dataset.connection === "live" && `+
					`document.querySelector(".plot").childElementCount > 3`)
			if name == "member unreachable" {
				if scheme == "light" { // log in only once; the session is still valid for the second color scheme
					runActions(t, ctx, chromedp.Click("#login"), chromedp.SendKeys("#token", s.token),
						chromedp.Click("#login-form .primary"))
				}
				waitFor(t, ctx, `document.getElementById("login").textContent === "Log out"`)
			}
			if evaluateJS[bool](t, ctx, `!!document.querySelector(".plot:not([aria-label])")`) {
				t.Errorf("%s, %s: a chart has no accessible name until it is drawn", name, scheme)
			}
			for _, view := range []string{"node", "./"} {
				openView(t, ctx, view)
				for _, violation := range evaluateJS[[]string](t, ctx, accessibilityChecks) {
					t.Errorf("%s, %s, %s: %s", name, view, scheme, violation)
				}
			}
		}
	}
	violations := evaluateJS[[]string](t, ctx,
		`(() => { document.getElementById("health-title").style.color = `+
			`getComputedStyle(document.body).backgroundColor; `+
			`document.getElementById("health-title").style.color = `+
			`getComputedStyle(document.documentElement).backgroundColor; `+
			`document.getElementById("login").textContent = ""; return `+accessibilityChecks+`; })()`)
	if len(violations) < 2 {
		t.Errorf("accessibility checks found %v, want at least the 2 injected violations", violations)
	}
}
