// Package browser tests the web pages in Chromium: the status page, the portal and the page for
// unsubscribing. The pages talk to a real node, or to a fake one that can report any state.
// `make test-system` runs the tests, and `make screenshots` takes the README's images with them.
package browser
