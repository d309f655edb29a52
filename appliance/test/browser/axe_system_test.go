//go:build system

package browser

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/browsertest"
)

const axeVersion = "4.14.1"

// loadAxeSource returns the source code of the accessibility checker axe-core. It downloads the
// package with npm once, and keeps it in the user's cache directory. It skips the test if npm or
// tar is missing, and fails the test if the download fails.
func loadAxeSource(t *testing.T) string {
	t.Helper()
	cache, err := os.UserCacheDir()
	if err != nil {
		cache = t.TempDir()
	}
	dir := filepath.Join(cache, "forebay-tests")
	file := filepath.Join(dir, "axe-core-"+axeVersion+".js")
	if source, err := os.ReadFile(file); err == nil {
		return string(source)
	}
	temp := t.TempDir()
	for _, step := range [][]string{
		{"npm", "pack", "--silent", "axe-core@" + axeVersion},
		{"tar", "-xzf", "axe-core-" + axeVersion + ".tgz", "package/axe.min.js"},
	} {
		cmd := exec.Command(testenv.RequireProgram(t, step[0]), step[1:]...)
		cmd.Dir = temp
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("download axe-core: %v: %v\n%s", step, err, out)
		}
	}
	source, err := os.ReadFile(filepath.Join(temp, "package", "axe.min.js"))
	if err != nil {
		t.Fatal(err)
	}
	if err := os.MkdirAll(dir, 0o755); err == nil {
		_ = os.WriteFile(file, source, 0o644) // If caching fails, the next run downloads the script again.
	}
	return string(source)
}

func findAxeViolations(t *testing.T, ctx context.Context) []string {
	t.Helper()
	evaluateJS[bool](t, ctx, loadAxeSource(t)+"\n;true")
	evaluateJS[bool](t, ctx,
		`(window.axeViolations = null, axe.run(document, `+
			`{ resultTypes: ["violations"] }).then((r) => { window.axeViolations = r.violations.map((v) => v.id + ": `+
			`" + v.help + ": " + v.nodes.slice(0, 3).map((n) => n.target.join(" ")).join(", ")); }), true)`)
	waitFor(t, ctx, `window.axeViolations !== null`)
	return evaluateJS[[]string](t, ctx, `window.axeViolations`)
}

// TestAxeFindsNoViolations runs axe-core on every view of the status page.
// It then introduces two violations to verify that axe-core detects them.
func TestAxeFindsNoViolations(t *testing.T) {
	s, ctx := newFakeNode(t), newBrowserTab(t)
	s.mu.Lock()
	s.messages = sampleMessages()
	s.mu.Unlock()
	s.setStatus(memberUnreachableStatus(), true)
	check := func(ctx context.Context, view string) {
		t.Helper()
		for _, violation := range findAxeViolations(t, ctx) {
			t.Errorf("%s: %s", view, violation)
		}
	}
	runActions(t, ctx, emulateScreen(1280, 900, "dark"), browsertest.Navigate(s.URL+"/"))
	waitFor(t, ctx, `document.querySelector(".plot")?.childElementCount > 3`)
	runActions(t, ctx, chromedp.Click("#login"), chromedp.SendKeys("#token", s.token+kb.Enter))
	waitFor(t, ctx, `document.getElementById("login").textContent === "Log out"`)
	check(ctx, "status view")
	openView(t, ctx, "node")
	check(ctx, "node view")
	openView(t, ctx, "accounts")
	waitForText(t, ctx, "#accounts", "northwind")
	check(ctx, "accounts view")
	runActions(t, ctx, emulateScreen(390, 844, "light"))
	check(ctx, "accounts view on a phone")
	openView(t, ctx, "./")
	waitForText(t, ctx, "#deliveries", "email Alert")
	check(ctx, "channel with an alert on a phone")
	runActions(t, ctx, emulateScreen(1280, 900, "dark"))
	openView(t, ctx, "messages")
	waitFor(t, ctx, `document.querySelectorAll("#results tr").length === 25`)
	check(ctx, "message list")
	runActions(t, ctx, emulateScreen(390, 844, "light"), chromedp.Click("#results a"))
	waitFor(t, ctx, `!document.getElementById("message").hidden`)
	check(ctx, "message details")
	evaluateJS[bool](t, ctx,
		`(document.getElementById("message-back").textContent = "", `+
			`document.documentElement.removeAttribute("lang"), true)`)
	if violations := findAxeViolations(t, ctx); len(violations) < 2 {
		t.Errorf("axe-core found %v, want at least the 2 injected violations", violations)
	}
}
