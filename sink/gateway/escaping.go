package gateway

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"text/template"
	"text/template/parse"
)

// This file finds the places where a template writes a customer's text without escaping it. It
// reads the template itself: an example would only show the branches that it happens to take.

// escapeFuncFor returns the function that escapes a value in a body of a media type, or "" if the type
// has no values that a text could end.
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

// safeFuncs are the functions whose results end no value in any format.
var safeFuncs = []string{"urlquery", "len", "not", "eq", "ne", "lt", "le", "gt", "ge"}

// trustedFields are the fields in which no customer can write.
var trustedFields = []string{".ID", ".Priority", ".From", ".Token"}

// checkEscaping returns the first place where the URL or the body can get a customer's text as it
// is. Headers have no values that a text could end: see call.check.
func (s *Settings) checkEscaping(t *requestTemplates) (configErr *ConfigError) {
	escapes := map[string]string{"url": "urlquery", "body": escapeFuncFor(s.mediaType())}
	sources := s.templateSources()
	for _, tmpl := range t.parsed {
		if escape := escapes[tmpl.Name()]; escape != "" {
			configErr = cmp.Or(configErr, findUnescaped(tmpl, sources[tmpl.Name()], escape))
		}
	}
	return configErr
}

// findUnescaped returns a mistake if a template, with this source, can write a customer's text that has
// not gone through the function escape.
func findUnescaped(t *template.Template, source, escape string) *ConfigError {
	for _, defined := range t.Templates() {
		escCtx := escapeContext{escapeFunc: escape, dotIsRoot: defined == t}
		if unsafeNode := escCtx.findUnescapedAction(defined.Root); unsafeNode != nil {
			line := 1 + strings.Count(source[:unsafeNode.Position()], "\n")
			return &ConfigError{Key: t.Name(), Line: line, Text: escapeAdvice(escape)}
		}
	}
	return nil
}

func escapeAdvice(escape string) string {
	text := fmt.Sprintf("has a customer's text as it is, with which they could change the call; "+
		"write {{%s .Body}} in place of {{.Body}}, and likewise for other fields and for variables",
		escape)
	if escape == "json" {
		text += ", without quotes around it; " +
			"for another format than JSON, set the header Content-Type"
	}
	return text
}

// escapeContext is what is known at a place in a template.
type escapeContext struct {
	escapeFunc string
	dotIsRoot  bool // dot is the fields, and not something that with or range has taken from them
}

// findUnescapedAction returns the first action in a list that may write a customer's text, or nil.
func (c escapeContext) findUnescapedAction(list *parse.ListNode) parse.Node {
	if list == nil {
		return nil
	}
	inner := escapeContext{escapeFunc: c.escapeFunc}
	for _, node := range list.Nodes {
		var unsafeNode parse.Node
		switch n := node.(type) {
		case *parse.ActionNode:
			writes := len(n.Pipe.Decl) == 0
			if writes && c.mayBeTainted(n.Pipe) {
				unsafeNode = n
			}
		case *parse.IfNode:
			unsafeNode = cmp.Or(c.findUnescapedAction(n.List), c.findUnescapedAction(n.ElseList))
		case *parse.WithNode:
			unsafeNode = cmp.Or(inner.findUnescapedAction(n.List), c.findUnescapedAction(n.ElseList))
		case *parse.RangeNode:
			unsafeNode = cmp.Or(inner.findUnescapedAction(n.List), c.findUnescapedAction(n.ElseList))
		}
		if unsafeNode != nil {
			return unsafeNode
		}
	}
	return nil
}

// mayBeTainted reports whether a value may contain a customer's text. A variable may contain anything.
func (c escapeContext) mayBeTainted(value parse.Node) bool {
	switch v := value.(type) {
	case *parse.StringNode, *parse.NumberNode, *parse.BoolNode, *parse.IdentifierNode:
		return false
	case *parse.FieldNode:
		return !c.dotIsRoot || !slices.Contains(trustedFields, v.String())
	case *parse.PipeNode:
		tainted := false // each command gets the result of the one before
		for _, command := range v.Cmds {
			function := command.Args[0].String()
			escapes := function == c.escapeFunc || slices.Contains(safeFuncs, function)
			tainted = !escapes && (tainted || slices.ContainsFunc(command.Args, c.mayBeTainted))
		}
		return tainted
	}
	return true
}
