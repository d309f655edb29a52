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
	anyFile = "application/octet-stream"
	maxLine = 998 // bytes without the end of the line (RFC 5322 §2.1.1)
)

// addAttachment adds a file. Its headers are ours, because the library puts encoded words into
// parameters, which RFC 2047 §5 forbids: programs that process mails then see the name
// =?UTF-8?q?=C3=9Cbersicht.pdf?=.
func addAttachment(m *gomail.Msg, a *message.Attachment) {
	kind, parameters := typeOf(a)
	file := func(f *gomail.File) {
		f.Header.Set("Content-Type", mime.FormatMediaType(kind, parameters))
	}
	named := func(disposition string) gomail.FileOption {
		text := mime.FormatMediaType(disposition, map[string]string{"filename": a.Filename}) // by RFC 2231
		return func(f *gomail.File) { f.Header.Set("Content-Disposition", text) }
	}
	content := bytes.NewReader(a.Content) // which copies nothing, as files are large
	if a.ContentID != "" {                // the HTML shows the file
		m.EmbedReadSeeker(a.Filename, content, file, named("inline"), gomail.WithFileContentID("<"+a.ContentID+">"))
		return
	}
	var encoding gomail.FileOption // base64
	if strings.HasPrefix(kind, "message/") {
		encoding = gomail.WithFileEncoding(gomail.NoEncoding)
		m.SetGenHeader("Content-Transfer-Encoding", string(gomail.NoEncoding)) // must not promise less than its parts
	}
	m.AttachReadSeeker(a.Filename, content, file, named("attachment"), encoding)
}

// typeOf returns the media type of a file with its parameters. Without one from the client, it is
// the one that this machine knows for the end of the name.
//
// An attached mail must not be encoded (RFC 2046 §5.2.1): mail programs show it as an empty file.
// If it can't go as it is, it becomes a file like any other.
func typeOf(a *message.Attachment) (kind string, parameters map[string]string) {
	text := a.ContentType
	if text == "" {
		text = mime.TypeByExtension(filepath.Ext(a.Filename))
	}
	kind, parameters, err := mime.ParseMediaType(text)
	mail := strings.HasPrefix(kind, "message/")
	if err != nil || mail && (a.ContentID != "" || !plainLines(a.Content)) {
		kind, parameters = anyFile, nil
	}
	if parameters == nil {
		parameters = map[string]string{}
	}
	parameters["name"] = a.Filename // for old mail programs
	return kind, parameters
}

// plainLines reports whether a text can go over SMTP as it is: in ASCII, and in lines of the usual
// length.
func plainLines(text []byte) bool {
	for line := range bytes.Lines(text) {
		line = bytes.TrimSuffix(bytes.TrimSuffix(line, []byte("\n")), []byte("\r"))
		odd := func(r rune) bool { return r == 0 || r == '\r' || r > '~'+1 }
		if len(line) > maxLine || bytes.ContainsFunc(line, odd) {
			return false
		}
	}
	return true
}
