package holdfast_test

import (
	"errors"
	"fmt"
	"go/ast"
	"go/token"
	"go/types"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// allowedImports is the allowlist of external packages that state machines may import. Most nondeterminism enters through an import,
// such as time, maps, unicode or math/rand, so every unlisted package is rejected.
var allowedImports = strings.Fields(`bytes cmp crypto/sha256 crypto/subtle encoding/binary encoding/hex encoding/json errors fmt hash/crc32 io iter math
	math/bits slices sort strconv strings unicode/utf8 github.com/zeebo/xxh3 google.golang.org/protobuf/encoding/protowire
	google.golang.org/protobuf/proto google.golang.org/protobuf/reflect/protoreflect google.golang.org/protobuf/types/known/timestamppb`)

// fileAllowedAtomics is the only state machine file that may import sync/atomic, which it needs to publish the applied log position to
// other goroutines.
const fileAllowedAtomics = "fsm/machine.go"

const unicodeTablesReason = "it uses the tables of Unicode, which change with the version of Go"

// impureNames lists the identifiers that state machines must not use even though their package is on the allowlist.
var impureNames = []struct {
	packages string
	names    *regexp.Regexp
	why      string
}{
	{"math", regexp.MustCompile(`^([^M]|Max$|Min$|Mod)`), "its results can differ between processors; only constants such as MaxInt64 are safe"},
	{"strings bytes", regexp.MustCompile(`^(To(Lower|Upper|Title)(Special)?|Title|EqualFold|Fields(Seq)?|TrimSpace)$`), unicodeTablesReason},
	{"strconv", regexp.MustCompile(`^((Append)?Quote(Rune)?(ToGraphic)?|IsPrint|IsGraphic)$`), unicodeTablesReason},
	{"fmt", regexp.MustCompile(`^(Print|Scan)`), "it uses the terminal"},
	{"google.golang.org/protobuf/types/known/timestamppb", regexp.MustCompile(`^Now$`), "it reads the clock; use the time of the transaction"},
	{"google.golang.org/protobuf/proto", regexp.MustCompile(`^Marshal`), "its bytes change with the version of the library; use MarshalVT"},
}

// impureVerb matches the verbs of package fmt that use the tables of Unicode or print an address. %+q is safe.
var impureVerb = regexp.MustCompile(`%[-# 0-9.*\[\]]*[qp]|%#[vU]`)

// purityChecker holds the type-checked state machine packages. External packages are not loaded, so expressions that depend on them
// have no type.
type purityChecker struct {
	files   map[string][]*file // by folder
	checked map[string]*types.Package
	info    *types.Info
}

// Import implements types.Importer.
func (m *purityChecker) Import(importPath string) (*types.Package, error) {
	dir := strings.TrimPrefix(importPath, module)
	if m.files[dir] == nil {
		return nil, errors.New("not a state machine")
	}

	if m.checked[dir] == nil {
		var code []*ast.File
		for _, f := range m.files[dir] {
			code = append(code, f.code)
		}
		config := types.Config{Importer: m, Error: func(error) {}} // the compiler reports real errors
		m.checked[dir], _ = config.Check(importPath, fileSet, code, m.info)
	}
	return m.checked[dir], nil
}

// checkPurity reports whatever could make two replicas compute different states from the same log.
func checkPurity(files []*file) (problems []string) {
	m := &purityChecker{
		files: make(map[string][]*file), checked: make(map[string]*types.Package),
		info: &types.Info{Types: make(map[ast.Expr]types.TypeAndValue)},
	}

	for _, f := range files {
		if !f.test && !f.generated() && within(f.dir(), "fsm") && !slices.Contains(testKits, f.dir()) {
			m.files[f.dir()] = append(m.files[f.dir()], f)
		}
	}

	for _, dir := range slices.Sorted(maps.Keys(m.files)) {
		_, _ = m.Import(module + dir)
		for _, f := range m.files[dir] {
			problems = append(problems, m.check(f)...)
		}
	}
	return problems
}

func (m *purityChecker) check(f *file) (problems []string) {
	report := func(n ast.Node, problem string) {
		if problem != "" {
			problems = append(problems, fmt.Sprintf("%s: %s", fileSet.Position(n.Pos()), problem))
		}
	}

	imported := make(map[string]string) // import paths, keyed by the package name used in this file
	for _, spec := range f.code.Imports {
		path, _ := strconv.Unquote(spec.Path.Value)
		name := path[strings.LastIndexByte(path, '/')+1:]
		if spec.Name != nil {
			name = spec.Name.Name
		}

		imported[name] = path
		allowed := strings.HasPrefix(path, module) || slices.Contains(allowedImports, path) || (path == "sync/atomic" && f.path == fileAllowedAtomics)
		if !allowed || name == "." {
			report(spec, "a state machine must not import "+path+": the same log must give the same state everywhere")
		}
	}

	ast.Inspect(f.code, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.GoStmt, *ast.SelectStmt, *ast.SendStmt:
			report(n, "a state machine has no goroutines")
		case *ast.RangeStmt:
			if _, isMap := m.typeOf(n.X).Underlying().(*types.Map); isMap {
				report(n, "range over a map: its order differs from replica to replica")
			}
		case *ast.BasicLit:
			if verb := impureVerb.FindString(strings.ReplaceAll(n.Value, "%%", "")); n.Kind == token.STRING && verb != "" {
				report(n, "the output of "+verb+" differs between builds: use %+q or %x")
			}
		case *ast.SelectorExpr:
			report(n, impureName(imported, n))
			if f.dir() != "fsm" && m.readsErrorMessage(n) {
				report(n, "the wording of an error may change in any release, so it must not reach a row; for the result of a batch, use ForResult")
			}
		}

		return true
	})

	return problems
}

func (m *purityChecker) typeOf(e ast.Expr) types.Type {
	if t := m.info.TypeOf(e); t != nil {
		return t
	}
	return types.Typ[types.Invalid]
}

// readsErrorMessage reports whether an expression reads an error's message.
func (m *purityChecker) readsErrorMessage(e *ast.SelectorExpr) bool {
	from := m.typeOf(e.X)
	isValue := m.info.Types[e.X].IsValue()
	isFSMError := strings.HasSuffix(from.String(), module+"fsm.Error")
	isError := isFSMError || from == types.Universe.Lookup("error").Type()
	return isValue && ((isError && e.Sel.Name == "Error") || (isFSMError && e.Sel.Name == "Message"))
}

// impureName returns the reason why state machines must not use the qualified identifier e, or "" if they may.
func impureName(imported map[string]string, e *ast.SelectorExpr) string {
	pkg, ok := e.X.(*ast.Ident)
	if !ok {
		return ""
	}

	for _, rule := range impureNames {
		if slices.Contains(strings.Fields(rule.packages), imported[pkg.Name]) && rule.names.MatchString(e.Sel.Name) {
			return fmt.Sprintf("a state machine must not use %s.%s: %s", pkg.Name, e.Sel.Name, rule.why)
		}
	}
	return ""
}

func TestStateMachinesArePure(t *testing.T) {
	for _, problem := range checkPurity(sourceFiles(t)) {
		t.Error(problem)
	}
}

func TestCheckPurityReportsViolations(t *testing.T) {
	const core = `package fsm; type Error struct{ Message string }; func Counts() map[int]int`
	for code, wantProblem := range map[string]bool{
		`import _ "time"`:     true,
		`import _ "net/http"`: true,
		`import _ "unicode"`:  true,
		`import . "strings"`:  true,

		`import "maps"; func f(m map[int]int) { for range maps.Keys(m) {} }`: true,

		`import "math"; var x = math.Pow(2, 3)`:           true,
		`import m "math"; var x = m.Max(2, 3)`:            true,
		`import "math"; var x = math.MaxInt64`:            false,
		`import "strings"; var x = strings.ToLower("A")`:  true,
		`import "strings"; var x = strings.Clone("A")`:    false,
		`import "strconv"; var x = strconv.Quote("A")`:    true,
		`import "fmt"; var x = fmt.Sprintf("%q", "A")`:    true,
		`import "fmt"; var x = fmt.Sprintf("%.9q", "A")`:  true,
		`import "fmt"; var x = fmt.Sprintf("%+q", "A")`:   false,
		`import "fmt"; var x = fmt.Sprintf("1%% quota")`:  false,
		`func f() { go f() }`:                             true,
		`func f(c chan int) { c <- 1 }`:                   true,
		`func f(m map[int]int) { for range m {} }`:        true,
		`func f(s []int) { for range s {} }`:              false,
		`func f(err error) string { return err.Error() }`: true,

		`import "` + module + `fsm"; func f() { for range fsm.Counts() {} }`:           true,
		`import "` + module + `fsm"; func f(e *fsm.Error) string { return e.Message }`: true,
	} {
		files := []*file{mustParse(t, "fsm/x.go", core), mustParse(t, "fsm/types/toy/x.go", "package toy; "+code)}
		if problems := checkPurity(files); (len(problems) > 0) != wantProblem {
			t.Errorf("%s: got the problems %q, want a problem: %v", code, problems, wantProblem)
		}
	}
}

func mustParse(t *testing.T, name, text string) *file {
	f, err := parse(name, text)
	if err != nil {
		t.Fatal(err)
	}
	return f
}
