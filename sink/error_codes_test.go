package sink_test

import (
	"bytes"
	"encoding/json"
	"fmt"
	"go/ast"
	"go/constant"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/google/go-cmp/cmp"

	"forebay/appliance/test/testenv"
	"forebay/appliance/test/testenv/manualtest"
	"forebay/sink"
)

// meaningByErrorCode explains the codes in the manual. The source code decides which codes exist.
var meaningByErrorCode = map[string]string{
	"attachment_unavailable": "Forebay or WhatsApp could not download a file of the message.",
	"blocked":                "The business has blocked the recipient on WhatsApp.",
	"bounce":                 "The email bounced after it was sent.",
	"channel_auth":           "The provider rejects the credentials, or the sending number is not registered.",
	"channel_billing":        "The account at the provider has a problem with payment.",
	"channel_not_in_plan":    "The account's plan does not include the channel.",
	"channel_rate_limited":   "The provider or receiver is limiting the rate of requests.",
	"channel_restricted":     "The provider restricts the sender, for example by a quota, a policy or the country.",
	"channel_timeout":        "The provider or receiver did not respond in time.",
	"channel_unavailable":    "The provider or receiver is unreachable or failing, or its settings are unusable.",
	"complaint":              "The recipient reported the email as spam.",
	"country_not_allowed": "The number is outside the provider's [allowed countries](sms.md#allowed-countries), " +
		"or is a [satellite or premium-rate number](sms.md#satellite-and-premium-rate-numbers).",
	"delivery_failed":        "The provider reported a failure without a known cause, or the message expired in its queue.",
	"endpoint_disabled":      "The webhook endpoint is disabled.",
	"expired":                "The message was not sent within its [time to live](#retry-schedule-and-expiration).",
	"from_not_allowed":       "The account may not use the email's `from` address.",
	"idempotency_mismatch":   "Another node accepted a [different message](sending.md#second-ids) with the same key.",
	"internal":               "An error occurred in Forebay itself.",
	"invalid_content":        "The content is invalid, or the provider rejected it.",
	"invalid_recipient":      "The address, number, device token or URL is invalid, or does not exist.",
	"no_public_url":          "The email needs an unsubscribe link, but `http.public_url` is not set.",
	"no_report":              "The provider accepted the message, but never sent a delivery report.",
	"opted_out":              "The recipient has [opted out at the provider](#opt-outs-at-a-provider).",
	"outcome_unknown":        "An attempt had no conclusive response, so the message may have been sent.",
	"provider_removed":       "The account has removed [its settings](#each-accounts-own-number) for the provider.",
	"recipient_rate_limited": "The provider is limiting the rate of messages to this recipient.",
	"recipient_refused":      "The webhook receiver responded with a 4xx status or a redirect.",
	"recipient_unreachable":  "The recipient cannot get this message, as with a full mailbox or no WhatsApp.",
	"refused_by_policy":      "A policy of the mail relay or the recipient rejected the email.",
	"store_refused":          "The store could not save the message, so it was not sent.",
	"suppressed":             "The recipient is on the account's [suppression list](#suppression-lists).",
	"template_error":         "The WhatsApp template or its Flow is missing or unusable, or the parameters do not fit.",
	"too_large":              "The message is too large, or has too many recipients.",
	"window_closed":          "The recipient has not written on WhatsApp for 24 hours, so only a template can be sent.",
}

func TestGeneratedErrorCodesAreThoseOfTheSource(t *testing.T) {
	testenv.SkipIfShort(t)
	p := loadProgram(t)
	codes := map[string]bool{}
	p.addValues(t, codes, p.field("forebay/wal/message", "Failure", "Code"))
	delete(codes, "")
	table := "| Code | Meaning |\n|---|---|\n"
	for _, code := range slices.Sorted(maps.Keys(codes)) {
		if meaningByErrorCode[code] == "" {
			t.Errorf("add the code %s to meaningByErrorCode", code)
		}
		table += fmt.Sprintf("| `%s` | %s |\n", code, meaningByErrorCode[code])
	}
	for code := range meaningByErrorCode {
		if !codes[code] {
			t.Errorf("no message can get the code %s", code)
		}
	}
	manualtest.CheckTable(t, "../packaging/doc/delivery.md", "error codes", table)
}

func TestOpenAPIListsErrorCategoriesOfTheSource(t *testing.T) {
	testenv.SkipIfShort(t)
	p := loadProgram(t)
	categories := map[string]bool{}
	for code := range meaningByErrorCode {
		categories[sink.Classification{Code: code}.Category()] = true
	}
	delete(categories, "")
	for _, e := range p.sources[p.field("forebay/wal/message", "Failure", "Category")] {
		if value := p.info.Types[e].Value; value != nil {
			categories[constant.StringVal(value)] = true
		}
	}

	doc, err := openapi3.NewLoader().LoadFromFile("../httpapi/openapi.yaml")
	if err != nil {
		t.Fatal(err)
	}
	listed := map[string]bool{}
	for _, value := range doc.Components.Schemas["Failure"].Value.Properties["category"].Value.Enum {
		listed[value.(string)] = true
	}
	if diff := cmp.Diff(categories, listed); diff != "" {
		t.Errorf("the source (-) and openapi.yaml (+) differ:\n%s", diff)
	}
}

// program is the type-checked source of the forebay command.
type program struct {
	files    *token.FileSet
	info     *types.Info
	packages map[string]*types.Package // Forebay's own
	exports  types.Importer            // for all other packages
	// sources holds the expressions that are assigned to each variable, field and parameter.
	sources map[types.Object][]ast.Expr
}

func loadProgram(t *testing.T) *program {
	list := exec.CommandContext(t.Context(), "go", "list", "-deps", "-export",
		"-json=ImportPath,Dir,GoFiles,Export", "forebay/appliance/cmd/forebay")
	list.Stderr = t.Output()
	out, err := list.Output()
	if err != nil {
		t.Fatal(err)
	}
	p := &program{
		files: token.NewFileSet(), packages: map[string]*types.Package{}, sources: map[types.Object][]ast.Expr{},
		info: &types.Info{Types: map[ast.Expr]types.TypeAndValue{},
			Defs: map[*ast.Ident]types.Object{}, Uses: map[*ast.Ident]types.Object{}},
	}
	exportFiles := map[string]string{}
	p.exports = importer.ForCompiler(p.files, "gc",
		func(path string) (io.ReadCloser, error) { return os.Open(exportFiles[path]) })
	for decoder := json.NewDecoder(bytes.NewReader(out)); decoder.More(); { // a package follows its imports
		var pkg struct {
			ImportPath, Dir, Export string
			GoFiles                 []string
		}
		if err := decoder.Decode(&pkg); err != nil {
			t.Fatal(err)
		}
		if !strings.HasPrefix(pkg.ImportPath, "forebay/") {
			exportFiles[pkg.ImportPath] = pkg.Export
			continue
		}
		var files []*ast.File
		for _, name := range pkg.GoFiles {
			file, err := parser.ParseFile(p.files, filepath.Join(pkg.Dir, name), nil, parser.SkipObjectResolution)
			if err != nil {
				t.Fatal(err)
			}
			files = append(files, file)
		}
		p.packages[pkg.ImportPath], err = (&types.Config{Importer: p}).Check(pkg.ImportPath, p.files, files, p.info)
		if err != nil {
			t.Fatal(err)
		}
		for _, file := range files {
			ast.Inspect(file, p.recordAssignments)
		}
	}
	return p
}

func (p *program) Import(path string) (*types.Package, error) {
	if pkg := p.packages[path]; pkg != nil {
		return pkg, nil
	}
	return p.exports.Import(path)
}

func (p *program) field(pkg, typeName, name string) types.Object {
	field, _, _ := types.LookupFieldOrMethod(p.packages[pkg].Scope().Lookup(typeName).Type(), true, nil, name)
	return field
}

// variable returns the variable, field or parameter that e names, or nil.
func (p *program) variable(e ast.Expr) types.Object {
	switch e := e.(type) {
	case *ast.Ident:
		return p.info.ObjectOf(e)
	case *ast.SelectorExpr:
		return p.info.ObjectOf(e.Sel)
	}
	return nil
}

func (p *program) recordAssignments(node ast.Node) bool {
	record := func(target types.Object, e ast.Expr) { p.sources[target] = append(p.sources[target], e) }
	switch node := node.(type) {
	case *ast.AssignStmt:
		for i, target := range node.Lhs {
			record(p.variable(target), node.Rhs[min(i, len(node.Rhs)-1)])
		}
	case *ast.ValueSpec:
		for i, value := range node.Values {
			record(p.variable(node.Names[i]), value)
		}
	case *ast.CompositeLit:
		fields, isStruct := p.info.TypeOf(node).Underlying().(*types.Struct)
		for i, element := range node.Elts {
			if pair, hasKey := element.(*ast.KeyValueExpr); hasKey {
				record(p.variable(pair.Key), pair.Value)
			} else if isStruct {
				record(fields.Field(i), element)
			}
		}
	case *ast.CallExpr:
		if function, ok := p.info.TypeOf(node.Fun).(*types.Signature); ok {
			for i := range min(len(node.Args), function.Params().Len()) {
				record(function.Params().At(i), node.Args[i])
			}
		}
	}
	return true
}

// addValues adds the constants that can reach a variable. It fails the test if a value is computed.
func (p *program) addValues(t *testing.T, values map[string]bool, variable types.Object) {
	sources, isAssigned := p.sources[variable]
	if !isAssigned && !variable.(*types.Var).IsField() { // a field may be decoded from a stored message
		t.Errorf("%s: cannot tell which error codes %s holds", p.files.Position(variable.Pos()), variable.Name())
	}
	p.sources[variable] = nil // ends cycles
	for _, e := range sources {
		switch value := p.info.Types[e].Value; {
		case value != nil:
			values[constant.StringVal(value)] = true
		case p.variable(e) != nil:
			p.addValues(t, values, p.variable(e))
		default:
			t.Errorf("%s: use a constant as the error code, so that the manual lists it", p.files.Position(e.Pos()))
		}
	}
}
