//go:build system

package browser

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/chromedp/cdproto/cdp"
	"github.com/chromedp/cdproto/emulation"
	"github.com/chromedp/cdproto/log"
	"github.com/chromedp/cdproto/network"
	"github.com/chromedp/cdproto/runtime"
	"github.com/chromedp/chromedp"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/browsertest"
)

// chromium is the browser process that all tests share, because starting a browser takes longer
// than most tests. Each test opens its own tab.
var chromium struct {
	ctx   context.Context
	close func()
	err   error // the error from starting Chromium, if any
}

// newBrowserTab opens an empty tab that is closed when the test ends. The browser can connect only
// to 127.0.0.1.
func newBrowserTab(t *testing.T) context.Context {
	t.Helper()
	path := testenv.RequireProgram(t, "chromium")
	if chromium.ctx == nil {
		chromium.err = startChromium(path)
	}
	// If Chromium did not start, fail each test before it opens a tab. Closing a tab of a browser
	// that never started blocks forever.
	if chromium.err != nil {
		t.Fatalf("start chromium: %v", chromium.err)
	}
	ctx, closeTab := chromedp.NewContext(chromium.ctx)
	t.Cleanup(func() {
		if err := chromedp.Cancel(ctx); err != nil {
			t.Logf("close tab: %v", err)
		}
		closeTab()
	})
	if err := chromedp.Do(ctx); err != nil {
		t.Fatalf("open tab: %v", err)
	}
	return ctx
}

func startChromium(path string) error {
	options := append(chromedp.DefaultExecAllocatorOptions[:],
		chromedp.ExecPath(path),
		chromedp.NoSandbox, // Chromium's sandbox does not work as root
		chromedp.Flag("disable-background-networking", true),
		chromedp.Flag("disable-component-update", true),
		chromedp.Flag("disable-domain-reliability", true),
		chromedp.Flag("disable-dev-shm-usage", true),
		chromedp.Flag("host-resolver-rules", "MAP status.test 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"),
	)
	ctx, cancel := chromedp.NewContext(context.Background(), chromedp.WithAllocatorOptions(options...))
	chromium.ctx = ctx
	if err := chromedp.Do(ctx); err != nil {
		cancel()
		return err
	}
	chromium.close = func() {
		_ = chromedp.Cancel(ctx) // waits for the process to exit and removes its files
		cancel()
	}
	return nil
}

// pageMonitor records what a page must never do: log errors to the console, throw exceptions, or
// send requests to another origin.
type pageMonitor struct {
	mu           sync.Mutex // guards the fields below
	errors       []string
	externalURLs []string
	requestCount int
}

// monitorPage starts recording the browser tab's errors and any requests that the tab makes to URLs
// outside baseURL.
func monitorPage(t *testing.T, ctx context.Context, baseURL string) *pageMonitor {
	t.Helper()
	m := &pageMonitor{}
	err := chromedp.Listen(ctx, func(event any) {
		m.mu.Lock()
		defer m.mu.Unlock()
		switch e := event.(type) {
		case *runtime.EventExceptionThrown:
			m.errors = append(m.errors, fmt.Sprintf("%+v", e.ExceptionDetails))
		case *runtime.EventConsoleAPICalled:
			if e.Type == "error" || e.Type == "warning" {
				m.errors = append(m.errors, fmt.Sprint("console: ", e.Args))
			}
		case *log.EventEntryAdded:
			if e.Entry.Level == "error" {
				m.errors = append(m.errors, e.Entry.Text+" "+e.Entry.URL)
			}
		case *network.EventRequestWillBeSent:
			m.requestCount++
			// Do not count data: URLs as external, because Chromium loads its built-in icons from
			// them.
			if !strings.HasPrefix(e.Request.URL, baseURL+"/") && !strings.HasPrefix(e.Request.URL, "data:") {
				m.externalURLs = append(m.externalURLs, e.Request.URL)
			}
		}
	})
	if err != nil {
		t.Fatalf("listen for browser events: %v", err)
	}
	return m
}

// failOnRecordedProblems fails the test for each error and each external request that the monitor
// has recorded. It then clears both records.
func (m *pageMonitor) failOnRecordedProblems(t *testing.T) {
	t.Helper()
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, e := range m.errors {
		t.Errorf("page error: %s", e)
	}
	for _, url := range m.externalURLs {
		t.Errorf("request to another origin: %s", url)
	}
	if m.requestCount == 0 {
		t.Error("no requests were recorded: the page monitor is not working")
	}
	m.errors, m.externalURLs = nil, nil
}

// discardErrors clears the errors that a test has caused on purpose, such as the console message
// for a failed connection to a stopped node.
func (m *pageMonitor) discardErrors() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.errors = nil
}

type browserAction = chromedp.Action[chromedp.Void]

func runActions(t *testing.T, ctx context.Context, actions ...browserAction) {
	t.Helper()
	timeoutCtx, cancel := context.WithTimeout(ctx, 60*time.Second)
	defer cancel()
	if err := chromedp.Do(timeoutCtx, actions...); err != nil {
		t.Fatalf("run browser actions: %v", err)
	}
}

// evaluateJS returns the value of a JavaScript expression in the tab.
func evaluateJS[T any](t *testing.T, ctx context.Context, expression string) T {
	t.Helper()
	timeoutCtx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	v, err := chromedp.Run(timeoutCtx, chromedp.Evaluate[T](expression))
	if err != nil {
		t.Fatalf("evaluate %s: %v", expression, err)
	}
	return v
}

// emulateScreen sets the viewport size and the preferred color scheme, and turns off animations.
// It waits until the page has the new size.
func emulateScreen(width, height int64, scheme string) browserAction {
	return chromedp.Steps(chromedp.EmulateViewport(width, height),
		chromedp.Func(func(ctx context.Context, target *chromedp.Target) error {
			_, err := cdp.Call(ctx, target, emulation.SetEmulatedMedia,
				emulation.SetEmulatedMediaParams{Features: []*emulation.MediaFeature{
					{Name: "prefers-color-scheme", Value: scheme}, {Name: "prefers-reduced-motion", Value: "reduce"}}})
			return err
		}),
		browsertest.WaitFor(fmt.Sprintf("innerWidth === %d && innerHeight === %d", width, height)))
}

func waitFor(t *testing.T, ctx context.Context, expression string) {
	t.Helper()
	runActions(t, ctx, browsertest.WaitFor(expression))
}

// checkScreenshot fails the test if a screenshot of the viewport is blank. If
// FOREBAY_TEST_SCREENSHOTS names a directory, the screenshot covers the whole page and is saved in
// that directory. A whole-page screenshot takes four times as long.
func checkScreenshot(t *testing.T, ctx context.Context, name string) {
	t.Helper()
	capture := chromedp.CaptureScreenshot()
	if os.Getenv("FOREBAY_TEST_SCREENSHOTS") != "" {
		capture = chromedp.FullScreenshot(100)
	}
	saveScreenshot(t, ctx, capture, name)
}

// saveScreenshot takes a screenshot with the given capture action, and fails the test if the image
// is blank. If FOREBAY_TEST_SCREENSHOTS names a directory, the image is saved there as name +
// ".png".
func saveScreenshot(t *testing.T, ctx context.Context, capture chromedp.Action[[]byte], name string) {
	t.Helper()
	timeoutCtx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	screenshot, err := chromedp.Run(timeoutCtx, capture)
	if err != nil {
		t.Fatalf("take screenshot %s: %v", name, err)
	}
	if len(screenshot) < 10_000 {
		t.Errorf("screenshot %s is blank: only %d bytes", name, len(screenshot))
	}
	dir := os.Getenv("FOREBAY_TEST_SCREENSHOTS")
	if dir == "" {
		return
	}
	if err := os.MkdirAll(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, name+".png"), screenshot, 0o644); err != nil {
		t.Fatal(err)
	}
}

// waitForText waits until an element is visible and contains all of the texts.
func waitForText(t *testing.T, ctx context.Context, selector string, texts ...string) {
	t.Helper()
	for _, text := range texts {
		const containsText = `(e => Boolean(e?.checkVisibility() && ` +
			`e.innerText.includes(%q)))(document.querySelector(%q))`
		waitFor(t, ctx, fmt.Sprintf(containsText, text, selector))
	}
}

// checkDesktopAndPhoneLayout takes screenshots at desktop and phone size, and checks that nothing
// overflows on the phone.
func checkDesktopAndPhoneLayout(t *testing.T, ctx context.Context, name string) {
	t.Helper()
	evaluateJS[bool](t, ctx, `document.getElementById("toast").hidden = true`)
	checkScreenshot(t, ctx, name+"-wide-light")
	runActions(t, ctx, emulateScreen(390, 844, "dark"))
	checkNoOverflow(t, ctx)
	checkScreenshot(t, ctx, name+"-phone-dark")
	runActions(t, ctx, emulateScreen(1280, 900, "light"))
}

// checkNoOverflow fails the test if any element is wider than the viewport or scrolls horizontally.
func checkNoOverflow(t *testing.T, ctx context.Context) {
	t.Helper()
	if overflowingElements := evaluateJS[string](t, ctx,
		`[...document.querySelectorAll("main *")].filter((e) => e.checkVisibility() && !e.closest("svg, `+
			`.sr-only")).filter((e) => e.getBoundingClientRect().right > innerWidth || e.matches(".scroll") && `+
			`e.scrollWidth > e.clientWidth).map((e) => e.id || e.className || `+
			`e.tagName).join()`); overflowingElements != "" {
		t.Errorf("elements overflow horizontally: %s", overflowingElements)
	}
}
