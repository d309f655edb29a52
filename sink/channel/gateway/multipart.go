package gateway

import (
	"crypto/rand"
	"regexp"
	"strings"
	"text/template"
	"text/template/parse"
)

// multipartBody keeps customer text from changing the structure of a multipart body (RFC 2046
// §5.1). That format has no escaping for a part's content, so a text that contains the operator's
// boundary is sent unchanged, between other boundaries.
type multipartBody struct {
	// marker surrounds each value in the template's output. It is random, and is never sent.
	marker string
}

// newMultipartBody changes the body's template so that it marks what may be customer text.
func newMultipartBody(body *template.Template) *multipartBody {
	m := &multipartBody{marker: "\x00" + rand.Text()}
	for _, t := range body.Templates() {
		if t.Tree != nil {
			m.markValues(t.Root, map[string]bool{})
		}
	}
	return m
}

// markValues puts markers around the actions in list that may output customer text. isConstant
// says which variables hold only the operator's text, such as a boundary or a line break.
func (m *multipartBody) markValues(list *parse.ListNode, isConstant map[string]bool) {
	if list == nil {
		return
	}

	marker := &parse.TextNode{NodeType: parse.NodeText, Text: []byte(m.marker)}
	var marked []parse.Node
	for _, node := range list.Nodes {
		var branch parse.BranchNode
		switch n := node.(type) {
		case *parse.IfNode:
			branch = n.BranchNode
		case *parse.WithNode:
			branch = n.BranchNode
		case *parse.RangeNode:
			branch = n.BranchNode
		case *parse.ActionNode:
			isValue := escapeContext{}.mayContainUnescapedText(n.Pipe) &&
				!isConstant[n.Pipe.String()]
			for _, variable := range n.Pipe.Decl {
				wasConstant, isKnown := isConstant[variable.String()]
				isConstant[variable.String()] = !isValue && (wasConstant || !isKnown)
			}
			if isValue && len(n.Pipe.Decl) == 0 {
				marked = append(marked, marker, n, marker)
				continue
			}
		}
		m.markValues(branch.List, isConstant)
		m.markValues(branch.ElseList, isConstant)
		marked = append(marked, node)
	}
	list.Nodes = marked
}

var boundaryPattern = regexp.MustCompile(`(?i);\s*boundary="?([^";]*[^";\s])`)

// assemble turns the template's output into the body, and returns it with its Content-Type.
func (m *multipartBody) assemble(contentType, output string) (string, []byte, *ConfigError) {
	pieces := strings.Split(output, m.marker) // the operator's text and values alternate
	at := boundaryPattern.FindStringSubmatchIndex(contentType)
	if at == nil {
		return contentType, []byte(strings.Join(pieces, "")), nil
	}
	delimiter := "--" + contentType[at[2]:at[3]]

	skeleton := pieces[0] // the output so far, with a placeholder for each value
	for i := 1; i < len(pieces); i += 2 {
		partStart := max(strings.LastIndex(skeleton, delimiter), 0)
		pieces[i] = escapeInPart(skeleton[partStart:], pieces[i])
		skeleton += "\x00" + pieces[i+1]
	}

	body := strings.Join(pieces, "")
	if strings.Count(body, delimiter) == strings.Count(skeleton, delimiter) {
		return contentType, []byte(body), nil
	}

	boundary := rand.Text()
	for i := 0; i < len(pieces); i += 2 {
		pieces[i] = strings.ReplaceAll(pieces[i], delimiter, "--"+boundary)
	}
	body = strings.Join(pieces, "")

	// A receiver that assumes the operator's boundary would read a forged part after such a line.
	for line := range strings.Lines(strings.ReplaceAll(body, "\r", "\n")) {
		if strings.TrimSpace(line) == delimiter {
			return "", nil, &ConfigError{Key: "body", Text: "has a value that starts another part"}
		}
	}
	return contentType[:at[2]] + boundary + contentType[at[3]:], []byte(body), nil
}

// In a part's headers, values are percent-encoded like the file names of RFC 7578 §4.2.
var (
	partHeaderEscaper  = strings.NewReplacer("\r", "%0D", "\n", "%0A")
	quotedValueEscaper = strings.NewReplacer("\r", "%0D", "\n", "%0A", `"`, "%22", `\`, "%5C")
)

// escapeInPart escapes a value that follows the given start of a part.
func escapeInPart(start, value string) string {
	isInContent := strings.Contains(start, "\n\r\n") || strings.Contains(start, "\n\n")
	isInQuotes := strings.Count(start[strings.LastIndex(start, "\n")+1:], `"`)%2 == 1
	switch {
	case isInContent:
		return value
	case isInQuotes:
		return quotedValueEscaper.Replace(value)
	}
	return partHeaderEscaper.Replace(value)
}
