package webhook

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"net/http"
	"path"
	"strings"

	"forebay/wal/message"
)

// These errors mean that a server has responded with 200, but not with the file.
var (
	errEmptyPDF = errors.New("the PDF is empty")
	errWebPage  = errors.New("the response is a web page")
)

// sniffBytes is how much of a file http.DetectContentType looks at.
const sniffBytes = 512

// rejectPlaceholder returns a reader with all of content, unless that cannot be the attachment.
//
// Servers label real files as HTML, and some reports are HTML tables under another label, so only
// the label and the content together prove a web page. An empty file, such as a list of errors, can
// be intended too, but no PDF is empty.
func rejectPlaceholder(content io.Reader, label string, a *message.Attachment) (io.Reader, error) {
	buffered := bufio.NewReaderSize(content, sniffBytes)
	start, err := buffered.Peek(sniffBytes)
	if err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}

	extension, wantedType := strings.ToLower(path.Ext(a.Filename)), bareMediaType(a.ContentType)
	wantsPDF := extension == ".pdf" || wantedType == "application/pdf"
	wantsHTML := strings.Contains(extension, "htm") || isHTMLType(wantedType)
	switch {
	case wantsPDF && len(start) == 0:
		return nil, errEmptyPDF
	case !wantsHTML && isHTMLType(bareMediaType(label)) && looksLikeHTML(start):
		return nil, errWebPage
	}
	return buffered, nil
}

// bareMediaType returns a Content-Type in lowercase and without its parameters.
func bareMediaType(contentType string) string {
	mediaType, _, _ := strings.Cut(contentType, ";")
	return strings.ToLower(strings.TrimSpace(mediaType))
}

func isHTMLType(mediaType string) bool {
	return mediaType == "text/html" || mediaType == "application/xhtml+xml"
}

// looksLikeHTML adds to a browser's sniffing, which stops at a byte order mark or XML declaration.
func looksLikeHTML(start []byte) bool {
	start = bytes.TrimSpace(bytes.TrimPrefix(start, []byte("\uFEFF")))
	hasHTMLElement := bytes.HasPrefix(start, []byte("<")) &&
		bytes.Contains(bytes.ToLower(start), []byte("<html"))
	return hasHTMLElement || isHTMLType(bareMediaType(http.DetectContentType(start)))
}
