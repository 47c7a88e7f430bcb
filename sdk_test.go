package holdfast_test

import (
	"fmt"
	"go/ast"
	"go/types"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// This file checks the conventions in docs/design/go-sdk.md.

// isPublic reports whether a package is part of the API that users import.
func isPublic(pkg string) bool {
	return within(pkg, "client", "embedded") && !slices.Contains(strings.Split(pkg, "/"), "internal")
}

// declaration is an exported function, method, type, variable, constant or struct field.
type declaration struct {
	file    *file
	name    *ast.Ident
	typ     ast.Expr // nil if the type is inferred, or is a struct or an interface, whose members are declarations of their own
	isField bool
	isAlias bool
}

// declarationsOf returns the exported declarations of a file.
func declarationsOf(f *file) (all []declaration) {
	for _, decl := range f.code.Decls {
		switch decl := decl.(type) {
		case *ast.FuncDecl:
			if decl.Recv == nil || nameOf(decl.Recv.List[0].Type).IsExported() {
				all = append(all, declaration{file: f, name: decl.Name, typ: decl.Type})
			}
		case *ast.GenDecl:
			for _, spec := range decl.Specs {
				all = append(all, declarationsOfSpec(f, spec)...)
			}
		}
	}
	return slices.DeleteFunc(all, func(d declaration) bool { return !d.name.IsExported() })
}

func declarationsOfSpec(f *file, spec ast.Spec) (all []declaration) {
	switch spec := spec.(type) {
	case *ast.ValueSpec:
		for _, name := range spec.Names {
			all = append(all, declaration{file: f, name: name, typ: spec.Type})
		}
	case *ast.TypeSpec:
		if !spec.Name.IsExported() {
			return nil
		}

		self := declaration{file: f, name: spec.Name, isAlias: spec.Assign.IsValid()}
		switch typ := spec.Type.(type) {
		case *ast.StructType:
			all = membersOf(f, typ.Fields, true)
		case *ast.InterfaceType:
			all = membersOf(f, typ.Methods, false)
		default:
			self.typ = typ
		}
		all = append(all, self)
	}
	return all
}

func membersOf(f *file, members *ast.FieldList, areFields bool) (all []declaration) {
	for _, member := range members.List {
		names := member.Names
		if names == nil { // embedded
			names = []*ast.Ident{nameOf(member.Type)}
		}
		for _, name := range names {
			all = append(all, declaration{file: f, name: name, typ: member.Type, isField: areFields})
		}
	}
	return all
}

// nameOf returns the name of a type without its package, pointer and type arguments, or _ if it has none.
func nameOf(typ ast.Expr) *ast.Ident {
	switch typ := typ.(type) {
	case *ast.Ident:
		return typ
	case *ast.SelectorExpr:
		return typ.Sel
	case *ast.StarExpr:
		return nameOf(typ.X)
	case *ast.IndexExpr:
		return nameOf(typ.X)
	case *ast.IndexListExpr:
		return nameOf(typ.X)
	}
	return ast.NewIdent("_")
}

// variable is a field, a parameter or a result. Its name may be empty.
type variable struct {
	name string
	typ  ast.Expr
}

func variablesOf(list *ast.FieldList) (all []variable) {
	if list == nil {
		return nil
	}

	for _, field := range list.List {
		if field.Names == nil {
			all = append(all, variable{typ: field.Type})
		}
		for _, name := range field.Names {
			all = append(all, variable{name: name.Name, typ: field.Type})
		}
	}
	return all
}

// signature returns the parameters and results of a function. Other declarations have none.
func (d declaration) signature() (params, results []variable) {
	if fn, ok := d.typ.(*ast.FuncType); ok {
		return variablesOf(fn.Params), variablesOf(fn.Results)
	}
	return nil, nil
}

// isCall reports whether d is a function whose name is the verb, with or without a noun.
func (d declaration) isCall(verb string) bool {
	_, isFunc := d.typ.(*ast.FuncType)
	noun, hasVerb := strings.CutPrefix(d.name.Name, verb)
	return isFunc && hasVerb && (noun == "" || ast.IsExported(noun))
}

// sdkRules maps each rule to a function that reports whether a declaration breaks it.
var sdkRules = map[string]func(declaration) bool{
	"no private type":              exposesPrivateType,
	"no alias":                     isForbiddenAlias,
	"the context comes first":      hasLateContext,
	"no variadic options":          hasVariadicOptions,
	"options are the last pointer": hasMisplacedOptions,
	"List returns an iterator":     listsWithoutIterator,
	"Delete returns only an error": deletesWithResult,
	"durations are not numbers":    hasNumericDuration,
}

func exposesPrivateType(d declaration) (found bool) {
	if d.typ == nil {
		return false
	}

	private := make(map[string]bool) // by the name of the import
	for _, spec := range d.file.code.Imports {
		pkg, inModule := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), module)
		name := path.Base(pkg)
		if spec.Name != nil {
			name = spec.Name.Name
		}
		private[name] = inModule && !isPublic(pkg) && !within(pkg, "api")
	}

	ast.Inspect(d.typ, func(node ast.Node) bool {
		if selector, ok := node.(*ast.SelectorExpr); ok && private[nameOf(selector.X).Name] {
			found = true
		}
		return true
	})
	return found
}

// isForbiddenAlias allows only client.Error, which packages below client must be able to create.
func isForbiddenAlias(d declaration) bool {
	return d.isAlias && (d.file.dir() != "client" || d.name.Name != "Error")
}

func hasLateContext(d declaration) bool {
	params, _ := d.signature()
	return slices.IndexFunc(params, func(p variable) bool { return types.ExprString(p.typ) == "context.Context" }) > 0
}

var optionName = regexp.MustCompile(`Opt(ion)?s?$`)

func hasVariadicOptions(d declaration) bool {
	params, _ := d.signature()
	return slices.ContainsFunc(params, func(p variable) bool {
		variadic, ok := p.typ.(*ast.Ellipsis)
		if !ok {
			return false
		}

		_, isFunc := variadic.Elt.(*ast.FuncType)
		return isFunc || optionName.MatchString(nameOf(variadic.Elt).Name)
	})
}

func hasMisplacedOptions(d declaration) bool {
	params, _ := d.signature()
	for i, p := range params {
		_, isPointer := p.typ.(*ast.StarExpr)
		if strings.HasSuffix(nameOf(p.typ).Name, "Options") && (!isPointer || i != len(params)-1) {
			return true
		}
	}
	return false
}

func listsWithoutIterator(d declaration) bool {
	_, results := d.signature()
	return d.isCall("List") && (len(results) != 1 || !strings.HasPrefix(types.ExprString(results[0].typ), "iter.Seq2["))
}

func deletesWithResult(d declaration) bool {
	_, results := d.signature()
	return d.isCall("Delete") && (len(results) != 1 || types.ExprString(results[0].typ) != "error")
}

var (
	numberType = regexp.MustCompile(`^\*?(u?int|float)\d*$`)
	// durationName matches the last word of a name in camel case, whose first letter is upper case.
	durationName = regexp.MustCompile(`(TTL|Timeout|Duration|Delay|Interval|Period|Window|Retention|Age|Ms|Millis|Seconds|Minutes|Hours|Days)$`)
)

func hasNumericDuration(d declaration) bool {
	params, results := d.signature()
	variables := slices.Concat(params, results)
	if d.isField {
		variables = append(variables, variable{name: d.name.Name, typ: d.typ})
	}

	return slices.ContainsFunc(variables, func(v variable) bool {
		if v.name == "" || !numberType.MatchString(types.ExprString(v.typ)) {
			return false
		}
		return v.name == "ttl" || durationName.MatchString(strings.ToUpper(v.name[:1])+v.name[1:])
	})
}

// checkDocumentation reports what the files of one package lack: an overview, an example, or the output of an example.
func checkDocumentation(files []*file) (problems []string) {
	hasOverview := false
	hasExample := false
	for _, f := range files {
		if !f.test {
			hasOverview = hasOverview || strings.HasPrefix(f.code.Doc.Text(), "Package "+f.code.Name.Name+" ")
			continue
		}

		for _, decl := range f.code.Decls {
			if fn, ok := decl.(*ast.FuncDecl); ok && strings.HasPrefix(fn.Name.Name, "Example") {
				hasExample = true
				// The test kit needs a testing.T, so its example consists of tests, which its own tests run.
				if !endsInOutput(f, fn) && f.dir() != "client/holdfasttest" {
					problems = append(problems, fmt.Sprintf("%s: %s does not end in // Prints: or // Output:", f.path, fn.Name))
				}
			}
		}
	}

	if !hasOverview {
		problems = append(problems, files[0].dir()+" has no overview")
	}
	if !hasExample {
		problems = append(problems, files[0].dir()+" has no example")
	}
	return problems
}

// endsInOutput reports whether the last comment of an example follows its statements and gives its output.
func endsInOutput(f *file, example *ast.FuncDecl) bool {
	end := example.Body.Lbrace
	if statements := example.Body.List; len(statements) > 0 {
		end = statements[len(statements)-1].End()
	}

	last := ""
	for _, comment := range f.code.Comments {
		if comment.Pos() > end && comment.End() < example.Body.Rbrace {
			last = comment.Text()
		}
	}
	return strings.HasPrefix(last, "Prints:") || strings.HasPrefix(last, "Output:")
}

func TestSDKFollowsItsConventions(t *testing.T) {
	packages := make(map[string][]*file)
	var declarations []declaration
	for _, f := range sourceFiles(t) {
		if !isPublic(f.dir()) {
			continue
		}

		packages[f.dir()] = append(packages[f.dir()], f)
		if !f.test {
			declarations = append(declarations, declarationsOf(f)...)
		}
	}
	if len(declarations) < 1000 {
		t.Fatalf("found only %d exported declarations", len(declarations))
	}

	for rule, isBroken := range sdkRules {
		t.Run(rule, func(t *testing.T) {
			for _, d := range declarations {
				if isBroken(d) {
					t.Errorf("%s: %s breaks the rule; see docs/design/go-sdk.md", fileSet.Position(d.name.Pos()), d.name)
				}
			}
		})
	}

	t.Run("documentation", func(t *testing.T) {
		for _, pkg := range slices.Sorted(maps.Keys(packages)) {
			for _, problem := range checkDocumentation(packages[pkg]) {
				t.Error(problem)
			}
		}
	})
}

// Each rule reports what it forbids, and nothing else.
func TestSDKRulesReportViolations(t *testing.T) {
	const header = `package x; import ("` + module + `internal/conn"; raft "` + module + `node/shard"; pb "` + module + `api/pb/core"); `

	violated := make(map[string]bool)
	for code, want := range map[string]string{
		`func New(c *conn.Conn)`:                               "no private type",
		`type T struct{ Shards map[int]raft.Shard }`:           "no private type",
		`type T interface{ conn.RoutedRequest }`:               "no private type",
		`var V conn.Op`:                                        "no private type",
		`type T struct{ c *conn.Conn; Info *pb.NodeInfo }`:     "",
		`func (t *private) Get() *conn.Conn`:                   "",
		`type Error = pb.FrameError`:                           "no alias",
		`func (s *S) Get(id string, ctx context.Context)`:      "the context comes first",
		`func New(opts ...Option)`:                             "no variadic options",
		`func New(opts ...func(*Config))`:                      "no variadic options",
		`func Put(ctx context.Context, phrases ...Phrase)`:     "",
		`func Get(opts GetOptions)`:                            "options are the last pointer",
		`func Get(opts *GetOptions, id string)`:                "options are the last pointer",
		`func Get(id string, opts *GetOptions)`:                "",
		`func (s *S) ListKeys() ([]Key, error)`:                "List returns an iterator",
		`func (s *S) List() iter.Seq2[*Key, error]`:            "",
		`func Listen() error`:                                  "",
		`type T interface{ Delete(id string) (bool, error) }`:  "Delete returns only an error",
		`func (s *S) DeleteKey() error`:                        "",
		`type T struct{ IdleTimeout *uint32 }`:                 "durations are not numbers",
		`func Extend(ttl int)`:                                 "durations are not numbers",
		`func Extend(seconds float64)`:                         "durations are not numbers",
		`type T struct{ TTL time.Duration; Usage, Items int }`: "",
	} {
		f, err := parse("client/x/x.go", header+code)
		if err != nil {
			t.Fatal(err)
		}

		for rule, isBroken := range sdkRules {
			if got := slices.ContainsFunc(declarationsOf(f), isBroken); got != (rule == want) {
				t.Errorf("%s: breaks the rule %q = %v, want %v", code, rule, got, !got)
			}
		}
		violated[want] = true
	}

	for rule := range sdkRules {
		if !violated[rule] {
			t.Errorf("no case breaks the rule %q", rule)
		}
	}
}

func TestCheckDocumentationReportsWhatIsMissing(t *testing.T) {
	const overview = "// Package x is documented.\n"
	const example = "func Example() {\nprintln(1)\n// Prints: 1\n}"

	for name, test := range map[string]struct {
		overview, example string
		wantProblems      int
	}{
		"complete":              {overview, example, 0},
		"no overview":           {"", example, 1},
		"no example":            {overview, "", 1},
		"no output":             {overview, "func Example() {\nprintln(1)\n}", 1},
		"code after the output": {overview, "func Example() {\n// Prints: 1\nprintln(1)\n}", 1},
	} {
		source, err := parse("client/x/x.go", test.overview+"package x")
		if err != nil {
			t.Fatal(err)
		}
		examples, err := parse("client/x/example_test.go", "package x\n"+test.example)
		if err != nil {
			t.Fatal(err)
		}

		if problems := checkDocumentation([]*file{source, examples}); len(problems) != test.wantProblems {
			t.Errorf("%s: got %q, want %d problems", name, problems, test.wantProblems)
		}
	}
}
