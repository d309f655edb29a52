package appliance_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"
)

// What a test can judge of the plain lines of packaging/doc/contributing.md.

// core has the folders that every message passes, or that decide whether it may.
var core = []string{"wal/", "httpapi/", "sink/dispatch/", "sink/embedded/", "raftstate/limiter/"}

func inCore(path string) bool {
	below := func(folder string) bool { return strings.HasPrefix(path, folder) }
	product := strings.HasSuffix(path, ".go") && !strings.HasSuffix(path, "_test.go")
	return product && slices.ContainsFunc(core, below)
}

func TestPolicyColumns(t *testing.T) {
	t.Parallel()
	const most = 100
	endsInTag := regexp.MustCompile(" `\\w+:\".*\"`$") // which can't be wrapped
	sources(t, func(path string, text []byte) {
		if !inCore(path) {
			return
		}
		for i, line := range strings.Split(string(text), "\n") {
			n := utf8.RuneCountInString(line) + 3*strings.Count(line, "\t")
			if n > most && !endsInTag.MatchString(line) {
				t.Errorf("%s:%d has %d columns, at most %d are wanted", path, i+1, n, most)
			}
		}
	})
}

// syntax calls visit with each Go file of the repository.
func syntax(t *testing.T, visit func(path string, places *token.FileSet, file *ast.File)) {
	sources(t, func(path string, text []byte) {
		if !strings.HasSuffix(path, ".go") {
			return
		}
		places := token.NewFileSet()
		file, err := parser.ParseFile(places, path, text, parser.SkipObjectResolution)
		must(t, "parse", err)
		visit(path, places, file)
	})
}

// TestPolicyConditions: a condition looks and does not act. What stands in front of it gives it a
// value to look at, and the work of a loop is in its body.
func TestPolicyConditions(t *testing.T) {
	t.Parallel()
	syntax(t, func(path string, places *token.FileSet, file *ast.File) {
		ast.Inspect(file, func(node ast.Node) bool {
			switch n := node.(type) {
			case *ast.IfStmt:
				if n.Init != nil && !feeds(n.Init, n.Cond) {
					t.Errorf("%v: write this as two lines", places.Position(n.Pos()))
				}
			case *ast.ForStmt:
				if len(n.Body.List) == 0 && !strings.HasSuffix(path, "_test.go") {
					t.Errorf("%v: the condition does the work", places.Position(n.Pos()))
				}
			}
			return true
		})
	})
}

// feeds reports whether a statement declares something, or changes what a condition looks at.
func feeds(statement ast.Stmt, condition ast.Expr) bool {
	var changed []ast.Expr
	switch s := statement.(type) {
	case *ast.AssignStmt:
		if s.Tok == token.DEFINE {
			return true
		}
		changed = s.Lhs
	case *ast.IncDecStmt:
		changed = []ast.Expr{s.X}
	}
	return slices.ContainsFunc(changed, func(e ast.Expr) bool {
		if element, ok := e.(*ast.IndexExpr); ok {
			e = element.X
		}
		return strings.Contains(types.ExprString(condition), types.ExprString(e))
	})
}

// TestPolicyEmbedding: within a package of the core, whatever is embedded embeds nothing itself.
// So a reader who looks for a field finds it in the second struct at the latest.
func TestPolicyEmbedding(t *testing.T) {
	t.Parallel()
	embeds := map[string][]string{} // by folder and name
	syntax(t, func(path string, _ *token.FileSet, file *ast.File) {
		if !inCore(path) {
			return
		}
		folder := filepath.Dir(path) + "."
		for node := range ast.Preorder(file) {
			if spec, ok := node.(*ast.TypeSpec); ok {
				for _, inner := range embeddedIn(spec) {
					embeds[folder+spec.Name.Name] = append(embeds[folder+spec.Name.Name], folder+inner)
				}
			}
		}
	})
	for outer, all := range embeds {
		for _, inner := range all {
			if len(embeds[inner]) > 0 {
				t.Errorf("%s embeds %s, which embeds %s: name a field", outer, inner, embeds[inner][0])
			}
		}
	}
}

// embeddedIn returns the types of its own package that a struct embeds.
func embeddedIn(spec *ast.TypeSpec) (names []string) {
	fields, ok := spec.Type.(*ast.StructType)
	if !ok {
		return nil
	}
	for _, field := range fields.Fields.List {
		name := strings.TrimPrefix(types.ExprString(field.Type), "*")
		if len(field.Names) == 0 && !strings.Contains(name, ".") {
			names = append(names, name)
		}
	}
	return names
}
