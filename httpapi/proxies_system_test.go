//go:build system

package httpapi

import (
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"

	"forebay/appliance/test/testenv/freeport"
	"forebay/appliance/test/testenv/proxytest"
)

// With every proxy configuration that Forebay ships, small submissions stay on the fast path,
// although the same client connection also carries requests that only net/http can serve.
func TestProxiesKeepSubmissionsOnFastPath(t *testing.T) {
	cellMap := filepath.Join(t.TempDir(), "cells.map")
	if err := os.WriteFile(cellMap, nil, 0o644); err != nil {
		t.Fatal(err)
	}
	for name, config := range map[string]string{
		"nginx":   proxytest.ConfigFromManual(t, "deployment.md", "nginx"),
		"HAProxy": proxytest.ConfigFromManual(t, "deployment.md", "haproxy"),
		"cells": proxytest.ConfigFromManual(t, "scaling.md", "haproxy",
			"/etc/haproxy/cells.map", cellMap),
		"Compose": proxytest.ConfigFromCompose(t),
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t, func(c *Config) { c.MaxBodyBytes = 64 << 10 })
			var slowSubmissions atomic.Int64
			f.middleware = func(h http.Handler) http.Handler {
				return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					if r.UserAgent() == "small" {
						slowSubmissions.Add(1)
					}
					h.ServeHTTP(w, r)
				})
			}
			address := freeport.Address(t)
			config = regexp.MustCompile(`\S+:8080`).ReplaceAllString(config, f.serve(t))
			config = regexp.MustCompile(` port \d+`).ReplaceAllString(config, "") // no ops listener
			listener := regexp.MustCompile(`(bind|listen) :?\d+`)
			config = listener.ReplaceAllString(config, "$1 "+address)
			start := proxytest.StartHAProxy
			if name == "nginx" {
				start = proxytest.StartNginx
			}
			sendMixedRequests(t, start(t, address, config)+"/v1/messages")
			if n := slowSubmissions.Load(); n > 0 {
				t.Errorf("net/http served %d small submissions, want none", n)
			}
		})
	}
}

// sendMixedRequests sends requests that are ineligible for the fast path. After each, it sends one
// eligible submission for each of three nodes, with the user agent "small".
func sendMixedRequests(t *testing.T, url string) {
	client := newHTTPClient(t)
	send := func(r *http.Request) {
		r.RequestURI = ""
		resp, err := client.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		if body, _ := io.ReadAll(resp.Body); resp.StatusCode/100 != 2 {
			t.Fatalf("%s %s: got %s, %s", r.Method, r.URL, resp.Status, body)
		}
	}
	largeMessage := `{"channel":"archive","body":"` + strings.Repeat("x", 16<<10) + `"}`
	chunked := newRequest("POST", url, largeMessage)
	chunked.ContentLength = -1
	for _, other := range []*http.Request{
		newRequest("GET", url, ""),
		newRequest("POST", url+"/batch", validMessage, "Content-Type", mediaTypeNDJSON),
		newRequest("POST", url, validMessage, "Prefer", "respond-async"),
		newRequest("POST", url, validMessage, "Connection", "close"),
		newRequest("POST", url, largeMessage),
		chunked,
	} {
		send(other)
		for range 3 {
			send(newRequest("POST", url, validMessage, "User-Agent", "small"))
		}
	}
}
