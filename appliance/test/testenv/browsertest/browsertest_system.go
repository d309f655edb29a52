//go:build system

// Package browsertest has the chromedp actions with which tests wait for a page. They wait until
// their context ends.
//
// chromedp's own waits end too early: at the load event, when the status page is still only its
// static HTML, or as soon as the old document changes its URL.
package browsertest

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/chromedp/cdproto"
	"github.com/chromedp/chromedp"
)

// isReadyJS is true in a loaded document that Load has not left. The status page, which alone has
// #node-info, must also show its login form or its first status. The portal needs no such clause,
// because it hides each view until it has rendered it.
const isReadyJS = `!document.isLeftByTest && document.readyState === "complete" &&
	(document.getElementById("node-info")?.textContent.startsWith("Node ") !== false ||
		document.body.classList.contains("login-required"))`

// Navigate opens url, and waits as Load does.
func Navigate(url string) chromedp.Action[chromedp.Void] { return Load(chromedp.Navigate(url)) }

// Load runs trigger, which must make the tab load a new document, and waits until that document is
// ready. A document from the back/forward cache does not count as new.
func Load(trigger chromedp.Action[chromedp.Void]) chromedp.Action[chromedp.Void] {
	return chromedp.Steps(
		chromedp.Evaluate[chromedp.Void](`document.isLeftByTest = true`),
		chromedp.Func(func(ctx context.Context, target *chromedp.Target) error {
			_, triggerErr := trigger(ctx, target)
			if triggerErr != nil && !mayBeOvertaken(triggerErr) {
				return triggerErr
			}
			if _, err := WaitFor("true")(ctx, target); err != nil {
				return fmt.Errorf("load a new document: %w", errors.Join(triggerErr, err))
			}
			return nil
		}))
}

// WaitFor waits until the document is ready and a JavaScript expression is true in it. It fails at
// once if the expression throws an exception or is not a boolean.
func WaitFor(expression string) chromedp.Action[chromedp.Void] {
	evaluate := chromedp.Evaluate[bool](isReadyJS + " && (" + expression + ")")
	return chromedp.Func(func(ctx context.Context, target *chromedp.Target) error {
		for {
			isTrue, err := evaluate(ctx, target)
			if isTrue {
				return nil
			}
			if err == nil || mayBeOvertaken(err) {
				_, err = chromedp.Sleep(30*time.Millisecond)(ctx, target)
			}
			if err != nil {
				return fmt.Errorf("wait for %s: %w\n%s", expression, err, describePage(ctx, target))
			}
		}
	})
}

// mayBeOvertaken reports whether err is the kind with which Chromium ends a command when a
// navigation overtakes its result. Such errors have several texts, and no code of their own.
func mayBeOvertaken(err error) bool {
	_, ok := errors.AsType[*cdproto.Error](err)
	return ok
}

func describePage(ctx context.Context, target *chromedp.Target) string {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 10*time.Second)
	defer cancel()
	text, err := chromedp.Evaluate[string](`["URL: " + location, "ready: " + (`+isReadyJS+`),
		"last toast: " + document.getElementById("toast")?.textContent,
		"page text: " + document.body?.innerText].join("\n")`)(ctx, target)
	if err != nil {
		return "read the page: " + err.Error()
	}
	return text
}
