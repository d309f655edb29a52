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

// escapeFor returns the function that escapes a value in a body of a media type, or "" if the type
// has no values that a text could end.
func escapeFor(contentType string) string {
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

// harmless are the functions whose results end no value in any format.
var harmless = []string{"urlquery", "len", "not", "eq", "ne", "lt", "le", "gt", "ge"}

// trusted are the fields in which no customer can write.
var trusted = []string{".ID", ".Priority", ".From", ".Token"}

// checkEscaping returns the first place where the URL or the body can get a customer's text as it
// is. Headers have no values that a text could end: see call.check.
func (s *Settings) checkEscaping(t *templates) (mistake *Mistake) {
	escapes := map[string]string{"url": "urlquery", "body": escapeFor(s.mediaType())}
	sources := s.templates()
	for _, one := range t.all {
		if escape := escapes[one.Name()]; escape != "" {
			mistake = cmp.Or(mistake, unescaped(one, sources[one.Name()], escape))
		}
	}
	return mistake
}

// unescaped returns a mistake if a template, with this source, can write a customer's text that has
// not gone through the function escape.
func unescaped(t *template.Template, source, escape string) *Mistake {
	for _, defined := range t.Templates() {
		s := scope{escape: escape, fields: defined == t}
		if leak := s.leakIn(defined.Root); leak != nil {
			line := 1 + strings.Count(source[:leak.Position()], "\n")
			return &Mistake{Key: t.Name(), Line: line, Text: escapeAdvice(escape)}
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

// scope is what is known at a place in a template.
type scope struct {
	escape string
	fields bool // dot is the fields, and not something that with or range has taken from them
}

// leakIn returns the first action in a list that may write a customer's text, or nil.
func (s scope) leakIn(list *parse.ListNode) parse.Node {
	if list == nil {
		return nil
	}
	inner := scope{escape: s.escape}
	for _, node := range list.Nodes {
		var leak parse.Node
		switch n := node.(type) {
		case *parse.ActionNode:
			writes := len(n.Pipe.Decl) == 0
			if writes && s.leaks(n.Pipe) {
				leak = n
			}
		case *parse.IfNode:
			leak = cmp.Or(s.leakIn(n.List), s.leakIn(n.ElseList))
		case *parse.WithNode:
			leak = cmp.Or(inner.leakIn(n.List), s.leakIn(n.ElseList))
		case *parse.RangeNode:
			leak = cmp.Or(inner.leakIn(n.List), s.leakIn(n.ElseList))
		}
		if leak != nil {
			return leak
		}
	}
	return nil
}

// leaks reports whether a value may contain a customer's text. A variable may contain anything.
func (s scope) leaks(value parse.Node) bool {
	switch v := value.(type) {
	case *parse.StringNode, *parse.NumberNode, *parse.BoolNode, *parse.IdentifierNode:
		return false
	case *parse.FieldNode:
		return !s.fields || !slices.Contains(trusted, v.String())
	case *parse.PipeNode:
		leaks := false // each command gets the result of the one before
		for _, command := range v.Cmds {
			function := command.Args[0].String()
			escapes := function == s.escape || slices.Contains(harmless, function)
			leaks = !escapes && (leaks || slices.ContainsFunc(command.Args, s.leaks))
		}
		return leaks
	}
	return true
}
