//go:build system

package acceptance

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/browsertest"
)

// BrowserPage is a node's status page, open in headless Chromium.
type BrowserPage struct {
	t   *testing.T
	Ctx context.Context

	mu       sync.Mutex // guards problems
	problems []string   // JavaScript exceptions and requests to other origins
}

// OpenPage starts a browser that runs until the test ends, and opens the status page at url. Each
// test gets its own browser, because a browser uses the same cookies for all ports of a host. In a
// shared browser, one test's login would replace another test's session cookie.
func OpenPage(t *testing.T, url string) *BrowserPage {
	t.Helper()
	return OpenPageAt(t, url, "/")
}

// OpenPageAt is like OpenPage, for any page of the origin url.
func OpenPageAt(t *testing.T, url, path string) *BrowserPage {
	t.Helper()
	options := append(chromedp.DefaultExecAllocatorOptions[:], chromedp.ExecPath(testenv.RequireProgram(t, "chromium")),
		chromedp.NoSandbox,
		chromedp.Flag("disable-background-networking", true), chromedp.Flag("disable-component-update", true),
		chromedp.Flag("disable-dev-shm-usage", true))
	ctx, cancel := chromedp.NewContext(context.Background(), chromedp.WithAllocatorOptions(options...))
	p := &BrowserPage{t: t, Ctx: ctx}
	t.Cleanup(func() {
		_ = chromedp.Cancel(ctx) // waits for the process and removes its files
		cancel()
	})
	must(t, "open a page", chromedp.Do(ctx))
	must(t, "listen to the browser", chromedp.Listen(ctx, func(event any) {
		p.mu.Lock()
		defer p.mu.Unlock()
		switch e := event.(type) {
		case *runtime.EventExceptionThrown:
			p.problems = append(p.problems, fmt.Sprintf("%+v", e.ExceptionDetails))
		case *network.EventRequestWillBeSent:
			// Allow data: URLs, which the browser uses for its built-in images.
			if !strings.HasPrefix(e.Request.URL, url+"/") && !strings.HasPrefix(e.Request.URL, "data:") {
				p.problems = append(p.problems, "request to another origin: "+e.Request.URL)
			}
		}
	}))
	p.Do("open the page", chromedp.EmulateViewport(1440, 900), browsertest.Navigate(url+path))
	return p
}

func (p *BrowserPage) Do(what string, steps ...chromedp.Action[chromedp.Void]) {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(p.Ctx, time.Minute)
	defer cancel()
	must(p.t, what, chromedp.Do(ctx, steps...))
}

// Click clicks an element from JavaScript, which works even if the page re-renders the element at
// the same moment.
func (p *BrowserPage) Click(selector string) {
	p.t.Helper()
	p.AwaitCondition(`(e => e && (e.click(), true))(document.querySelector(` + "`" + selector + "`" + `)) === true`)
}

// AwaitCondition waits until the JavaScript expression is true.
func (p *BrowserPage) AwaitCondition(expression string) {
	p.t.Helper()
	p.Do("wait for the page", browsertest.WaitFor(expression))
}

const showsOnlyLoginFormJS = `document.body.classList.contains("login-required")`

func (p *BrowserPage) LogIn(token string) {
	p.t.Helper()
	p.AwaitCondition(showsOnlyLoginFormJS)
	p.Do("log in", chromedp.SendKeys("#token", token+kb.Enter))
	p.AwaitCondition(`document.getElementById("login").textContent === "Log out"`)
}

// AwaitLogout calls endAccess, and waits until the page has reloaded and asks for a token.
func (p *BrowserPage) AwaitLogout(endAccess func()) {
	p.t.Helper()
	p.Do("wait for the reload", browsertest.Load(chromedp.Func(func(context.Context, *chromedp.Target) error {
		endAccess()
		return nil
	})))
	p.AwaitCondition(showsOnlyLoginFormJS)
}

// AwaitToast waits until the page's toast message starts with text.
func (p *BrowserPage) AwaitToast(text string) {
	p.t.Helper()
	p.AwaitCondition(fmt.Sprintf(`document.getElementById("toast").textContent.startsWith(%q)`, text))
}

// ClickAndConfirm clicks a button and accepts the confirmation dialog that opens.
func (p *BrowserPage) ClickAndConfirm(selector string) {
	p.t.Helper()
	p.Click(selector)
	p.Do("confirm "+selector, chromedp.WaitVisible("#confirm-yes"), chromedp.Click("#confirm-yes"))
}

// SaveScreenshot saves a screenshot in the directory FOREBAY_TEST_SCREENSHOTS, if that variable is
// set.
func (p *BrowserPage) SaveScreenshot(name string) {
	p.t.Helper()
	dir := os.Getenv("FOREBAY_TEST_SCREENSHOTS")
	if dir == "" {
		return
	}
	image, err := chromedp.Run(p.Ctx, chromedp.FullScreenshot(100))
	must(p.t, "take a screenshot", err)
	must(p.t, "save the screenshot", os.WriteFile(filepath.Join(dir, name+".png"), image, 0o600))
}

// CheckNoProblems fails the test if the page threw an exception or sent a request to another
// origin.
func (p *BrowserPage) CheckNoProblems() {
	p.t.Helper()
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, description := range p.problems {
		p.t.Error(description)
	}
}

const ReadHealthTitleJS = `document.getElementById("health-title").textContent`
