package gateway

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"text/template"
	"text/template/parse"
)

// This file finds places where a template emits customer text without escaping it. The check
// analyzes the template's parse tree. Executing the template on a sample message would not be
// enough, because one execution takes only some of the template's branches.

// escapeFuncFor returns the name of the template function that escapes values for the given content
// type. It returns "" if the content type needs no escaping.
func escapeFuncFor(contentType string) string {
	switch {
	case strings.Contains(contentType, "json"):
		return "json"
	case strings.Contains(contentType, "urlencoded"):
		return "urlquery"
	case strings.Contains(contentType, "xml"):
		return "html"
	}
	return ""
}

// safeTemplateFuncs lists the template functions whose output is safe to embed in any format.
var safeTemplateFuncs = []string{"urlquery", "len", "not", "eq", "ne", "lt", "le", "gt", "ge"}

// trustedTemplateFields lists the template fields into which customers cannot put text, unless the
// provider has account settings; see Channel.CheckAccountSetting.
var trustedTemplateFields = []string{
	".ID", ".Priority", ".TTLSeconds", ".ExpiresUnix", ".From", ".Username", ".Token",
}

// checkEscaping checks that the URL template and the body template escape all text that comes from
// customers. It returns an error for the first place where they may not. Headers need no escaping,
// because renderedRequest.validate rejects control characters in them.
func (s *Settings) checkEscaping(
	t *requestTemplates, trustedFields []string,
) (configErr *ConfigError) {
	escapeFuncByTemplate := map[string]string{"url": "urlquery", "body": escapeFuncFor(s.mediaType())}
	sources := s.templateSources()
	for _, tmpl := range t.parsedTemplates {
		if escape := escapeFuncByTemplate[tmpl.Name()]; escape != "" {
			configErr = cmp.Or(configErr,
				findUnescapedOutput(tmpl, sources[tmpl.Name()], escape, trustedFields))
		}
	}
	return configErr
}

// findUnescapedOutput returns an error if t can emit customer text that has not passed through the
// template function named escapeFuncName. source is the template's text, used for the line number.
func findUnescapedOutput(
	t *template.Template, source, escapeFuncName string, trustedFields []string,
) *ConfigError {
	for _, definedTemplate := range t.Templates() {
		escCtx := escapeContext{escapeFunc: escapeFuncName}
		if definedTemplate == t {
			escCtx.trustedFields = trustedFields
		}
		if unsafeNode := escCtx.findUnescapedAction(definedTemplate.Root); unsafeNode != nil {
			line := 1 + strings.Count(source[:unsafeNode.Position()], "\n")
			return &ConfigError{Key: t.Name(), Line: line, Text: unescapedOutputErrorText(escapeFuncName)}
		}
	}
	return nil
}

func unescapedOutputErrorText(escape string) string {
	text := fmt.Sprintf("inserts customer text unescaped, which would let a customer alter the "+
		"request; write {{%s .Body}} instead of {{.Body}}, and do the same for other fields and "+
		"for variables",
		escape)
	if escape == "json" {
		text += ", without quotes around it; " +
			"for a format other than JSON, set the Content-Type header"
	}
	return text
}

// escapeContext is the state of a search for text that a template outputs without escaping. It
// describes the position in the template that the search has reached. See findUnescapedAction.
type escapeContext struct {
	escapeFunc string
	// trustedFields is empty unless "." still refers to the template's top-level data, because no
	// with or range action has rebound it.
	trustedFields []string
}

// findUnescapedAction returns the first action in list that may emit unescaped customer text, or
// nil.
func (c escapeContext) findUnescapedAction(list *parse.ListNode) parse.Node {
	if list == nil {
		return nil
	}
	innerContext := escapeContext{escapeFunc: c.escapeFunc}
	for _, node := range list.Nodes {
		var unsafeNode parse.Node
		switch n := node.(type) {
		case *parse.ActionNode:
			emitsOutput := len(n.Pipe.Decl) == 0
			if emitsOutput && c.mayContainUnescapedText(n.Pipe) {
				unsafeNode = n
			}
		case *parse.IfNode:
			unsafeNode = cmp.Or(c.findUnescapedAction(n.List), c.findUnescapedAction(n.ElseList))
		case *parse.WithNode:
			unsafeNode = cmp.Or(innerContext.findUnescapedAction(n.List), c.findUnescapedAction(n.ElseList))
		case *parse.RangeNode:
			unsafeNode = cmp.Or(innerContext.findUnescapedAction(n.List), c.findUnescapedAction(n.ElseList))
		}
		if unsafeNode != nil {
			return unsafeNode
		}
	}
	return nil
}

// mayContainUnescapedText reports whether a value may contain unescaped customer text. Variables
// are always assumed to be tainted.
func (c escapeContext) mayContainUnescapedText(value parse.Node) bool {
	switch v := value.(type) {
	case *parse.StringNode, *parse.NumberNode, *parse.BoolNode, *parse.IdentifierNode:
		return false
	case *parse.FieldNode:
		return !slices.Contains(c.trustedFields, v.String())
	case *parse.PipeNode:
		// In a template pipeline, each command receives the result of the previous command.
		tainted := false
		for _, command := range v.Cmds {
			function := command.Args[0].String()
			isEscapingFunc := function == c.escapeFunc || slices.Contains(safeTemplateFuncs, function)
			tainted = !isEscapingFunc && (tainted || slices.ContainsFunc(command.Args, c.mayContainUnescapedText))
		}
		return tainted
	}
	return true
}
