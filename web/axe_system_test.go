//go:build system

package web_test

import (
	"context"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"forebay/appliance/testenv"
)

const axeVersion = "4.14.1"

// axe is the source of axe-core, which finds what makes a page hard to use with a screen
// reader, a keyboard or little sight. npm fetches it once into the user's cache. The test skips
// if npm or tar is missing, and fails if the download does.
func axe(t *testing.T) string {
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
	for _, step := range [][]string{{"npm", "pack", "--silent", "axe-core@" + axeVersion}, {"tar", "-xzf", "axe-core-" + axeVersion + ".tgz", "package/axe.min.js"}} {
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
		_ = os.WriteFile(file, source, 0o644) // else it is fetched again
	}
	return string(source)
}

// TestAxe: axe-core finds nothing serious in either view, and finds a breach that is made for it.
func TestAxe(t *testing.T) {
	s, ctx := newStage(t), browser(t)
	source := axe(t)
	s.mu.Lock()
	s.messages = story()
	s.mu.Unlock()
	s.play(memberAway(), true)
	found := func() []string {
		t.Helper()
		value[bool](t, ctx, source+"\n;true")
		value[bool](t, ctx, `(window.axeFound = null, axe.run(document, { resultTypes: ["violations"] }).then((r) => { window.axeFound = r.violations.filter((v) => ["serious", "critical"].includes(v.impact)).map((v) => v.id + ": " + v.help + ": " + v.nodes.slice(0, 3).map((n) => n.target.join(" ")).join(", ")); }), true)`)
		await(t, ctx, `window.axeFound !== null`)
		return value[[]string](t, ctx, `window.axeFound`)
	}
	check := func(ctx context.Context, view string) {
		t.Helper()
		for _, f := range found() {
			t.Errorf("%s: %s", view, f)
		}
	}
	run(t, ctx, look(1280, 900, "dark"), chromedp.Navigate(s.URL+"/"))
	await(t, ctx, `document.querySelector(".plot")?.childElementCount > 3`)
	run(t, ctx, chromedp.Click("#login"), chromedp.SendKeys("#token", s.token+kb.Enter))
	await(t, ctx, `document.getElementById("login").textContent === "Log out"`)
	check(ctx, "the status")
	run(t, ctx, chromedp.Click(`nav a[href="messages"]`))
	await(t, ctx, `document.querySelectorAll("#found tr").length === 25`)
	check(ctx, "the list of messages")
	run(t, ctx, look(390, 844, "light"), chromedp.Click("#found a"))
	await(t, ctx, `!document.getElementById("message").hidden`)
	check(ctx, "a message")
	value[bool](t, ctx, `(document.getElementById("message-back").textContent = "", document.documentElement.removeAttribute("lang"), true)`)
	if breaches := found(); len(breaches) < 2 {
		t.Errorf("axe-core is blind: it finds %v", breaches)
	}
}
