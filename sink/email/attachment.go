package email

import (
	"bytes"
	"mime"
	"path/filepath"
	"strings"

	gomail "github.com/wneessen/go-mail"

	"forebay/wal/message"
)

const (
	defaultMediaType = "application/octet-stream"
	maxLineBytes     = 998 // bytes without the end of the line (RFC 5322 §2.1.1)
)

// addAttachment adds a file. Its headers are ours, because the library puts encoded words into
// parameters, which RFC 2047 §5 forbids: programs that process mails then see the name
// =?UTF-8?q?=C3=9Cbersicht.pdf?=.
func addAttachment(m *gomail.Msg, a *message.Attachment) {
	mediaType, parameters := mediaTypeOf(a)
	withContentType := func(f *gomail.File) {
		f.Header.Set("Content-Type", mime.FormatMediaType(mediaType, parameters))
	}
	withDisposition := func(disposition string) gomail.FileOption {
		text := mime.FormatMediaType(disposition, map[string]string{"filename": a.Filename}) // by RFC 2231
		return func(f *gomail.File) { f.Header.Set("Content-Disposition", text) }
	}
	content := bytes.NewReader(a.Content) // which copies nothing, as files are large
	if a.ContentID != "" {                // the HTML shows the file
		m.EmbedReadSeeker(a.Filename, content, withContentType, withDisposition("inline"), gomail.WithFileContentID("<"+a.ContentID+">"))
		return
	}
	var encoding gomail.FileOption // base64
	if strings.HasPrefix(mediaType, "message/") {
		encoding = gomail.WithFileEncoding(gomail.NoEncoding)
		m.SetGenHeader("Content-Transfer-Encoding", string(gomail.NoEncoding)) // must not promise less than its parts
	}
	m.AttachReadSeeker(a.Filename, content, withContentType, withDisposition("attachment"), encoding)
}

// mediaTypeOf returns the media type of a file with its parameters. Without one from the client, it is
// the one that this machine knows for the end of the name.
//
// An attached mail must not be encoded (RFC 2046 §5.2.1): mail programs show it as an empty file.
// If it can't go as it is, it becomes a file like any other.
func mediaTypeOf(a *message.Attachment) (mediaType string, parameters map[string]string) {
	contentType := a.ContentType
	if contentType == "" {
		contentType = mime.TypeByExtension(filepath.Ext(a.Filename))
	}
	mediaType, parameters, err := mime.ParseMediaType(contentType)
	isMessage := strings.HasPrefix(mediaType, "message/")
	if err != nil || isMessage && (a.ContentID != "" || !isSevenBitClean(a.Content)) {
		mediaType, parameters = defaultMediaType, nil
	}
	if parameters == nil {
		parameters = map[string]string{}
	}
	parameters["name"] = a.Filename // for old mail programs
	return mediaType, parameters
}

// isSevenBitClean reports whether a text can go over SMTP as it is: in ASCII, and in lines of the usual
// length.
func isSevenBitClean(text []byte) bool {
	for line := range bytes.Lines(text) {
		line = bytes.TrimSuffix(bytes.TrimSuffix(line, []byte("\n")), []byte("\r"))
		isForbidden := func(r rune) bool { return r == 0 || r == '\r' || r > '~'+1 }
		if len(line) > maxLineBytes || bytes.ContainsFunc(line, isForbidden) {
			return false
		}
	}
	return true
}
