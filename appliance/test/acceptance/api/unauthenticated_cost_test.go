package api

import (
	"bufio"
	"bytes"
	"fmt"
	"io"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"forebay/appliance"
	"forebay/appliance/config"
	"forebay/appliance/test/acceptance"
	"forebay/appliance/test/appliancetest"
	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/fakes"
	"forebay/appliance/test/testenv/sim"
	"forebay/httpapi/admin"
)

// hostileRequest holds the parts that an attacker adds to a request without credentials.
type hostileRequest struct{ pathSuffix, headers, body string }

// hostileRequests returns requests that fill the 16 KiB of a request's headers, or a large body,
// with as many elements as possible.
func hostileRequests() map[string]hostileRequest {
	fill := func(element string) string { return strings.Repeat(element, 15_000/len(element)) }
	header := func(name, value string) hostileRequest { return hostileRequest{headers: name + ": " + value + "\r\n"} }
	var members strings.Builder
	for i := range 20_000 {
		fmt.Fprintf(&members, `"%x":"",`, i)
	}
	manyMembers := "{" + members.String() + `"":""}`
	const jsonType = "Content-Type: application/json\r\n"
	wronglySigned := func(sign func(time.Time, string) []string) hostileRequest {
		r := hostileRequest{body: manyMembers}
		for pair := range slices.Chunk(sign(time.Now(), ""), 2) {
			r.headers += header(pair[0], pair[1]).headers
		}
		return r
	}
	return map[string]hostileRequest{
		"Resend":         wronglySigned(fakes.ResendHeaders),
		"SendGrid":       wronglySigned(fakes.SendGridHeaders),
		"ranges":         header("Range", "bytes="+fill("0-0,")+"0-0"),
		"entity tags":    header("If-None-Match", fill(`"a",`)),
		"preconditions":  header("If-Match", fill(`"a",`)),
		"media types":    header("Accept", fill("a/b;q=0,")),
		"encodings":      header("Accept-Encoding", fill("zstd,gzip,")),
		"cookies":        header("Cookie", fill("a=bcd;")),
		"forwarded":      header("X-Forwarded-For", fill("::1,")),
		"bearer token":   header("Authorization", "Bearer fb_link_"+fill("a")),
		"basic password": header("Authorization", "Basic "+fill("YTpi")),
		"path segments":  {pathSuffix: fill("/")},
		"parameters":     {pathSuffix: "?" + fill("a=b&")},
		"JSON members":   {headers: jsonType, body: manyMembers},
		"SNS members":    {headers: jsonType + "X-Amz-Sns-Message-Type: Notification\r\n", body: manyMembers},
		"compressed":     {headers: jsonType + "Content-Encoding: gzip\r\n", body: manyMembers},
	}
}

// measureRequest sends a raw request. It returns the size of the response body, and the number of
// bytes that the whole process allocated in the meantime. The latter is the minimum of two runs,
// because the first run may fill a cache or a pool.
func measureRequest(t *testing.T, address, method string, request []byte) (responseBytes, allocatedBytes int) {
	t.Helper()
	allocatedBytes = math.MaxInt
	for range 2 {
		conn := sim.Dial(t, address)
		must(t, "limit an endless response", conn.SetDeadline(time.Now().Add(time.Second)))
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		go conn.Write(request) // fails if the node responds without reading the body
		response, err := http.ReadResponse(bufio.NewReader(conn), &http.Request{Method: method})
		must(t, fmt.Sprintf("read the response to %.60q", request), err)
		size, err := io.Copy(io.Discard, response.Body)
		must(t, "read the response body", err)
		runtime.ReadMemStats(&after)
		conn.Close()
		responseBytes, allocatedBytes = int(size), min(allocatedBytes, int(after.TotalAlloc-before.TotalAlloc))
	}
	return responseBytes, allocatedBytes
}

// TestUnauthenticatedRequestsHaveFixedCost sends hostile requests without credentials to every route
// of both listeners. No request may get a larger response than a plain one, or make the node
// allocate much more memory than reading the request and writing the response take. The routes come
// from /openapi.yaml and from the admin API's table, so routes that are added later are covered.
//
// The test is not parallel, because it measures the allocations of the whole process.
func TestUnauthenticatedRequestsHaveFixedCost(t *testing.T) {
	testenv.SkipIfShort(t)
	const (
		fixedAllocation = 128 << 10
		maxProblemBytes = 1 << 10 // an error response may be longer than the plain response
		// Allowed bytes of allocation for each byte of the headers, the body and the response. The
		// simulated network accounts for a part of them.
		perHeaderByte, perBodyByte, perResponseByte = 40, 8, 2
	)
	sim.Run(t, func(t *testing.T) {
		logoFile := filepath.Join(t.TempDir(), "logo.png")
		must(t, "write the logo", os.WriteFile(logoFile, bytes.Repeat([]byte("x"), 256<<10), 0o600))
		n := appliancetest.Start(t, acceptance.WithEmailServiceKeys(t), func(c *config.Config) {
			c.HTTP.AdminToken, c.Portal.LogoFile = "correct-horse", logoFile
			c.Channels.Bounces.SESTopic, c.Channels.Bounces.MailgunKey = "arn:aws:sns:eu-west-1:1:ses", "key"
		})
		time.Sleep(time.Second) // let the startup tasks finish

		type target struct{ address, method, path string }
		var targets []target
		parameter := regexp.MustCompile(`\{\w+\}|[:*]\w+`)
		for _, op := range acceptance.DocumentedRoutes(t, n) {
			targets = append(targets,
				target{n.Addr().String(), op.Method, parameter.ReplaceAllString(op.Path, "invalid")})
		}
		for _, file := range []string{"", "logo", "theme.css", "assets/portal/status.js"} {
			targets = append(targets, target{n.Addr().String(), http.MethodGet, "/portal/" + file})
		}
		for _, path := range slices.Compact(slices.Sorted(slices.Values(admin.PathPatterns(appliance.Operations())))) {
			for _, method := range []string{http.MethodGet, http.MethodPost} {
				targets = append(targets, target{n.OpsAddr().String(), method, parameter.ReplaceAllString(path, "x")})
			}
		}

		requests := hostileRequests()
		requests["plain"] = hostileRequest{}
		for _, to := range targets {
			encode := func(r hostileRequest) []byte {
				return fmt.Appendf(nil, "%s %s%s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n%s\r\n%s",
					to.method, to.path, r.pathSuffix, len(r.body), r.headers, r.body)
			}
			plainResponseBytes, _ := measureRequest(t, to.address, to.method, encode(hostileRequest{}))
			for name, r := range requests {
				responseBytes, allocatedBytes := measureRequest(t, to.address, to.method, encode(r))
				maxAllocation := fixedAllocation + perHeaderByte*len(r.pathSuffix+r.headers) + perBodyByte*len(r.body) +
					perResponseByte*plainResponseBytes
				if responseBytes > plainResponseBytes+maxProblemBytes || allocatedBytes > maxAllocation {
					t.Errorf(
						"%s %s, %s: the response has %d bytes (plain: %d), and %d bytes were allocated (limit: %d)",
						to.method, to.path, name, responseBytes, plainResponseBytes, allocatedBytes, maxAllocation)
				}
			}
		}
	})
}
