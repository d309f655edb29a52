//go:build bench

package benchmark

import (
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"testing"
	"time"
)

const (
	invoiceBytes = 100_000
	// invoiceDownloadTime is the response time of a server that renders each invoice on request.
	invoiceDownloadTime = 400 * time.Millisecond
)

// attachmentKind says how an email gets its invoice.
type attachmentKind int

const (
	noAttachment attachmentKind = iota
	inlineAttachment
	attachmentByURL
)

// prepare returns the value for streamRun.attachments, and starts a file server if that needs one.
func (k attachmentKind) prepare(b *testing.B, ca *certificateAuthority) string {
	const format = `,"attachments":[{"filename":"invoice.pdf",%q:%q}]`
	invoice := make([]byte, invoiceBytes)
	rand.Read(invoice)

	switch k {
	case inlineAttachment:
		return fmt.Sprintf(format, "content", base64.StdEncoding.EncodeToString(invoice))
	case attachmentByURL:
		server := &remoteService{roundTrip: internetRoundTrip, file: invoice,
			responseTime: responseTime{median: invoiceDownloadTime}}
		return fmt.Sprintf(format, "url", server.startHTTPSHost(b, ca))
	}
	return ""
}

// benchmarkInvoices sends emails with a file by URL, at nearly the rate that the relay can take.
// The baseline is the same emails with the file inline.
func benchmarkInvoices(b *testing.B) {
	stream := arrivalStream{name: "invoices", channel: "email", accounts: 1, rate: 25,
		responseTime: responseTime{median: 100 * time.Millisecond}}
	streams := []arrivalStream{stream}

	inline := arrivalScenario{streams: streams, attachment: inlineAttachment}.run(b, "inline")
	byURL := arrivalScenario{streams: streams, attachment: attachmentByURL}.run(b, "url")
	if inline == nil || byURL == nil {
		return
	}

	got, baseline := byURL.streams[0], inline.streams[0]
	addResultRow(fmt.Sprintf("arrival, invoices: by URL ÷ inline, %d offered/s", stream.rate),
		fmt.Sprintf("%.2f (%v ÷ inline: %v)", got.rate/baseline.rate, got, baseline),
		fmt.Sprintf("≥ %.2f", minDeliveredFraction))
	addResultRow("arrival, invoices: cost",
		fmt.Sprintf("%s (inline: %s)", byURL.describeCost(), inline.describeCost()), "")
}
