package gateway

import (
	"encoding/xml"
	"fmt"
	"io"
	"mime"
	"mime/multipart"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"forebay/appliance/test/testenv/sim"
	"forebay/sink"
	"forebay/wal/message"
)

// renderText returns the request for a message whose subject and body are both text.
func renderText(t *testing.T, urlTemplate, contentType, bodyTemplate, text string) *renderedRequest {
	t.Helper()
	s := Settings{URL: message.Secret("https://a.example" + urlTemplate), Method: http.MethodPost, Body: bodyTemplate,
		Headers: map[string]message.Secret{"Content-Type": message.Secret(contentType)}}
	if configErr := s.validateTemplates(); configErr != nil {
		t.Fatal(configErr)
	}
	templates, _ := parseTemplates(&s)
	r, configErr := templates.render(templateData{To: "ann", Subject: text, Body: text,
		Metadata: map[string]string{"key": text}})
	if configErr == nil {
		configErr = r.validate()
	}
	if configErr != nil {
		t.Fatalf("%q: %v", text, configErr)
	}
	return r
}

func TestTextArrivesUnchangedInPathQueryAndForm(t *testing.T) {
	const text = "1 + 1 = 2 & 50% off/./? #ä"
	r := renderText(t, "/{{urlquery .Body}}?text={{urlquery .Body}}", "application/x-www-form-urlencoded",
		"text={{urlquery .Body}}", text)
	u, err := url.Parse(r.url)
	if err != nil || u.Path != "/"+text || u.Query().Get("text") != text ||
		string(r.body) != "text="+url.QueryEscape(text) {
		t.Errorf("got %s and %s, %v", r.url, r.body, err)
	}
}

func TestTextArrivesInWellFormedXML(t *testing.T) {
	for text, want := range map[string]string{
		`<a b="c">&amp; 'ä' ]]> 😀`: `<a b="c">&amp; 'ä' ]]> 😀`,
		"a\r\nb\tc":                "a\r\nb\tc",
		"a\vb\fc":                  "a\nb\nc",
		"a\x1bb\uffff":             "a\ufffdb\ufffd",
	} {
		var got struct {
			Attribute string `xml:"a,attr"`
			Text      string `xml:",chardata"`
		}
		r := renderText(t, "/", "text/xml", `<sms a="{{html .Body}}">{{html .Body}}</sms>`, text)
		err := xml.Unmarshal(r.body, &got)
		// Unlike package xml, most parsers turn an attribute's raw line breaks into spaces.
		if err != nil || got.Text != want || got.Attribute != want || strings.ContainsAny(string(r.body), "\r\n\t") {
			t.Errorf("%q: got %+v from %q, %v", text, got, r.body, err)
		}
	}
}

func TestLineBreaksStayRawWhereXMLDoesNotDecodeThem(t *testing.T) {
	for _, c := range []struct{ contentType, body, want string }{
		{"text/xml", `<a><![CDATA[{{html .Body}}]]></a>`, "<a><![CDATA[a\nb\nc]]></a>"},
		{"application/json", `{{html .Body | json}}`, `"a\nb\nc"`},
	} {
		if r := renderText(t, "/", c.contentType, c.body, "a\nb\vc"); string(r.body) != c.want {
			t.Errorf("%s: got %q, want %q", c.body, r.body, c.want)
		}
	}
}

// readParts returns each part's Content-Disposition and content.
func readParts(t *testing.T, r *renderedRequest) (parts []string) {
	t.Helper()
	_, parameters, err := mime.ParseMediaType(r.header.Get("Content-Type"))
	if err != nil {
		t.Fatal(err)
	}
	for reader := multipart.NewReader(strings.NewReader(string(r.body)), parameters["boundary"]); ; {
		part, err := reader.NextPart()
		if err == io.EOF {
			return parts
		}
		if err != nil {
			t.Fatalf("%q: %v", r.body, err)
		}
		content, _ := io.ReadAll(part)
		parts = append(parts, part.Header.Get("Content-Disposition")+"|"+string(content))
	}
}

func TestTextStaysInItsMultipartField(t *testing.T) {
	const header = "Content-Disposition: form-data; name=text"
	for _, body := range []string{
		"--b\r\n" + header + "\r\n\r\n{{.Body}}\r\n--b--\r\n",
		"--b\r\n" + header + "\r\n\r\n{{slice .Body 0 1}}{{slice .Body 1}}\r\n--b--\r\n",
		"{{range .Metadata}}--b\r\n" + header + "\r\n\r\n{{.}}\r\n{{end}}--b--\r\n",
		`{{define "a"}}{{.}}{{end}}` + "--b\r\n" + header + "\r\n\r\n" + `{{template "a" .Body}}` + "\r\n--b--\r\n",
		`{{$b := "b"}}{{$n := "\r\n"}}--{{$b}}{{$n}}` + header + `{{$n}}{{"\r\n"}}{{$text := ""}}` +
			`{{with .Body}}{{$text = .}}{{end}}{{$text}}{{$n}}--{{$b}}--{{$n}}`,
	} {
		for _, text := range []string{
			"Hello\n\"Ann\"", "--b--", "Wait--but\r\n--b c\r\n\r\nd",
		} {
			r := renderText(t, "/", `Multipart/Form-Data; Boundary="b"; charset=utf-8`, body, text)
			if got := readParts(t, r); !slices.Equal(got, []string{"form-data; name=text|" + text}) {
				t.Errorf("%q with %q: got %q", body, text, got)
			}
			keepsBoundary := strings.HasPrefix(string(r.body), "--b\r\n")
			if keepsBoundary == strings.Contains(text, "--b") {
				t.Errorf("%q: the boundary must change only if the text has it, but got %q", text, r.body)
			}
		}
	}
}

func TestTextThatForgesAMultipartFieldIsNotSent(t *testing.T) {
	sim.Run(t, func(t *testing.T) {
		s := Settings{Headers: map[string]message.Secret{"Content-Type": "multipart/form-data; boundary=b"},
			Body: "--b\r\nContent-Disposition: form-data; name=text\r\n\r\n{{.Body}}\r\n--b--\r\n"}
		c := newTestChannel(t, s, func(http.ResponseWriter, *http.Request) { t.Error("got a request") })
		for _, start := range []string{"Hi\r\n--b\r\n", "--b \n", "Hi\r--b\r"} {
			_, err := c.Send(t.Context(), newDelivery("a", start+"Content-Disposition: form-data; name=to\r\n\r\n+1"))
			if sink.OutcomeOf(sink.AsDeliveryError(err)) != sink.OutcomePermanentFailure {
				t.Errorf("%q: got %v, want a permanent failure", start, err)
			}
		}
	})
}

func TestTextStaysInItsMultipartHeader(t *testing.T) {
	const format = "--b\r\nContent-Disposition: form-data; filename=%s\r\n\r\n{{json .Body}}\r\n--b--\r\n"
	for _, c := range []struct{ filename, text, want string }{
		{`"{{.Subject}}"`, "a\"; name=\"to\r\n\r\n\\", `"a%22; name=%22to%0D%0A%0D%0A%5C"|"a\"; name=\"to\r\n\r\n\\"`},
		{`"{{urlquery .Subject}}"`, `"`, `"%22"|"\""`},
		{`{{json .Subject}}`, `"`, `"\""|"\""`},
		{`{{.Subject}}`, "a\nb", `a%0Ab|"a\nb"`},
	} {
		r := renderText(t, "/", "multipart/form-data; boundary=b", fmt.Sprintf(format, c.filename), c.text)
		if got := readParts(t, r); !slices.Equal(got, []string{"form-data; filename=" + c.want}) {
			t.Errorf("%s with %q: got %q", c.filename, c.text, got)
		}
	}
}
